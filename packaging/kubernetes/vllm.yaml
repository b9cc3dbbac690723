# vLLM from its own image, with its disk tier on a shared claim. docs/kubernetes.md shows how to name your registry for the adapters.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: vllm-cache
spec:
  # Each node keeps its own values, up to this size. Nodes do not share them.
  storageClassName: fencefs-shared
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 100Gi
---
apiVersion: v1
kind: Service
metadata:
  name: vllm
spec:
  selector:
    app: vllm
  ports:
    - {name: http, port: 8000}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 1
  # The old pod ends first, so that the new one can take its GPU and find that node's values.
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  # The first start pulls the image and the model.
  progressDeadlineSeconds: 1800
  selector:
    matchLabels:
      app: vllm
  template:
    metadata:
      labels:
        app: vllm
    spec:
      # The scheduler does not check which nodes can serve a shared claim.
      nodeSelector:
        fencefs: "yes"
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists}
      # The Service would set VLLM_PORT, which vLLM reads as a setting of its own.
      enableServiceLinks: false
      # The unprivileged user of vLLM's image. The driver opens the volume to the fsGroup.
      securityContext: {runAsUser: 2000, runAsGroup: 0, fsGroup: 2000}
      initContainers:
        - name: adapters
          image: fencefs-adapters:0.8.0
          args: [/adapters]
          volumeMounts:
            - {name: adapters, mountPath: /adapters}
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.36.0
          args:
            - Qwen/Qwen3-0.6B
            - --enable-prompt-tokens-details
            - --kv-transfer-config
            - >-
              {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config":
              {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 8589934592,
              "secondary_tiers": [{"type": "FencefsTier", "module_path": "fencefs.vllm", "path": "/cache"}]}}
          env:
            - {name: PYTHONPATH, value: /adapters}
          ports:
            - {name: http, containerPort: 8000}
          resources:
            requests: {memory: 16Gi}
            limits: {nvidia.com/gpu: 1}
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            # With propagation the container gets its volume back after the node's fencefs pod was deleted or killed.
            - {name: cache, mountPath: /cache, mountPropagation: HostToContainer}
            - {name: adapters, mountPath: /adapters, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: cache, persistentVolumeClaim: {claimName: vllm-cache}}
        - {name: adapters, emptyDir: {}}
        # For the tier in host memory.
        - {name: shm, emptyDir: {medium: Memory}}

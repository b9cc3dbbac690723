# Values for llm-d's chart llm-d-modelservice. Helm replaces lists, so merge the entries into your own. `prefill` takes the same.
# They are checked against the schema and the templates of its version 0.4.12.
modelArtifacts:
  name: Qwen/Qwen3-0.6B
  uri: hf://Qwen/Qwen3-0.6B
  size: 10Gi

prefill:
  create: false

decode:
  nodeSelector:
    fencefs: "yes"
  initContainers:
    - name: adapters
      # Put your registry before the name.
      image: fencefs-adapters:0.8.0
      args: [/adapters]
      volumeMounts:
        - {name: adapters, mountPath: /adapters}
  containers:
    - name: vllm
      image: vllm/vllm-openai:v0.36.0
      modelCommand: vllmServe
      mountModelVolume: true
      args:
        - --kv-transfer-config
        - >-
          {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config":
          {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 8589934592,
          "secondary_tiers": [{"type": "FencefsTier", "module_path": "fencefs.vllm", "path": "/cache"}]}}
      env:
        - {name: PYTHONPATH, value: /adapters}
      volumeMounts:
        - {name: cache, mountPath: /cache, mountPropagation: HostToContainer}
        - {name: adapters, mountPath: /adapters, readOnly: true}
        - {name: shm, mountPath: /dev/shm}
  volumes:
    - {name: cache, persistentVolumeClaim: {claimName: vllm-cache}}
    - {name: adapters, emptyDir: {}}
    - {name: shm, emptyDir: {medium: Memory}}

extraObjects:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: vllm-cache}
    spec:
      # Each node keeps its own values, up to this size. Nodes do not share them.
      storageClassName: fencefs-shared
      accessModes: [ReadWriteMany]
      resources: {requests: {storage: 100Gi}}

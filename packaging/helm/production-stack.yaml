# Values for the chart vllm-stack of vLLM's production-stack. Helm replaces lists, so merge the entry into your own modelSpec.
# They are checked against the schema and the templates of its version 0.1.12.
servingEngineSpec:
  modelSpec:
    - name: qwen
      repository: vllm/vllm-openai
      tag: v0.36.0
      modelURL: Qwen/Qwen3-0.6B
      replicaCount: 1
      requestCPU: 4
      requestMemory: 16Gi
      requestGPU: 1
      # From here on it is for fencefs.
      nodeSelectorTerms:
        - matchExpressions:
            - {key: fencefs, operator: In, values: ["yes"]}
      initContainer:
        name: adapters
        # Put your registry before the name.
        image: fencefs-adapters:0.8.0
        args: [/adapters]
        extraVolumeMounts:
          - {name: adapters, mountPath: /adapters}
      env:
        - {name: PYTHONPATH, value: /adapters}
      vllmConfig:
        # Otherwise the chart turns it off.
        enablePrefixCaching: true
        # The chart mounts /dev/shm, which holds the tier in host memory, only if this is set.
        tensorParallelSize: 1
        extraArgs:
          - --kv-transfer-config
          - >-
            {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config":
            {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 8589934592,
            "secondary_tiers": [{"type": "FencefsTier", "module_path": "fencefs.vllm", "path": "/cache"}]}}
      extraVolumeMounts:
        - {name: cache, mountPath: /cache, mountPropagation: HostToContainer}
        - {name: adapters, mountPath: /adapters, readOnly: true}
      extraVolumes:
        - {name: cache, persistentVolumeClaim: {claimName: vllm-cache}}
        - {name: adapters, emptyDir: {}}

extraObjects:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: vllm-cache}
    spec:
      # Each node keeps its own values, up to this size. Nodes do not share them.
      storageClassName: fencefs-shared
      accessModes: [ReadWriteMany]
      resources: {requests: {storage: 100Gi}}

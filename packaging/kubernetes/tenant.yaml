# Without the CSI driver: one tenant per namespace, reached through a hostPath volume, which your admission policy must allow.
# The node's administrator creates the tenant once: install -d -m 700 -o 10001 /var/lib/fencefs/mnt/team-a, and
# kubectl exec -n fencefs POD -- fencefs quota /srv/fencefs/mnt/team-a 20GiB, where POD is the node's fencefs pod.
apiVersion: v1
kind: Namespace
metadata:
  name: team-a
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: inference
  namespace: team-a
spec:
  replicas: 1
  selector:
    matchLabels:
      app: inference
  template:
    metadata:
      labels:
        app: inference
    spec:
      nodeSelector:
        fencefs: "yes"
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
      containers:
        - name: inference
          image: python:3.12-slim
          command: ["python3", "-c"]
          args:
            - |
              import os, time
              os.makedirs("/fencefs/mnt/team-a/demo", exist_ok=True)
              open("/fencefs/mnt/team-a/demo/key", "w").write("value")
              print(open("/fencefs/mnt/team-a/demo/key").read())
              time.sleep(1 << 30)
          volumeMounts:
            # The mountpoint's parent: a new mount propagates to a running pod only below the volume's root. Modes keep a pod
            # that is not root out of the store and out of other tenants.
            - name: cache
              mountPath: /fencefs
              mountPropagation: HostToContainer
      volumes:
        - name: cache
          hostPath:
            path: /var/lib/fencefs
            type: Directory

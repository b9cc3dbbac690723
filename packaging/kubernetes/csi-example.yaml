# An unprivileged pod with both kinds of volume: a claim, which outlives the pod, and an inline volume, which does not.
# The class `fencefs` needs an installation without sharedOnly=true.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kv-cache
spec:
  storageClassName: fencefs
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: v1
kind: Pod
metadata:
  name: fencefs-example
spec:
  # The scheduler does not check which nodes can serve an inline volume.
  nodeSelector:
    fencefs: "yes"
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    # The driver opens both volumes to this group.
    fsGroup: 20001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: example
      image: busybox:1.37
      command: [sh, -c, "echo value | tee /cache/key /scratch/key && sleep 1d"]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      # Restarts the container if its volume is dead, as it is after the node's fencefs pod was deleted or killed.
      livenessProbe:
        exec:
          command: [stat, -f, /cache]
        periodSeconds: 30
        timeoutSeconds: 30
      volumeMounts:
        # With propagation the container gets its volumes back in that case without a restart. An upgrade needs neither.
        - {name: cache, mountPath: /cache, mountPropagation: HostToContainer}
        - {name: scratch, mountPath: /scratch, mountPropagation: HostToContainer}
  volumes:
    - name: cache
      persistentVolumeClaim:
        claimName: kv-cache
    - name: scratch
      csi:
        driver: csi.fencefs
        volumeAttributes:
          size: 1Gi
          ttl: 1h

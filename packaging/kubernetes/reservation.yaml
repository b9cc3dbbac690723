# Keeps room on each node for the daemon of daemonset.yaml. Request 300 bytes of memory for each key in the store.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs
description: Pods of fencefs that wait for room, and preempt nobody.
# Among pods of one priority, the scheduler preempts the youngest. So a rollback to a version whose daemon makes
# its own requests takes the room of the reservation, and not that of an older engine.
value: 0
preemptionPolicy: Never
---
# Makes the daemon's requests, once for each node. An upgrade runs two pods of the daemon, but only one daemon.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-reservation
  namespace: fencefs
spec:
  selector:
    matchLabels:
      app: fencefs-reservation
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels:
        app: fencefs-reservation
    spec:
      nodeSelector: {fencefs: "yes"}
      tolerations: [{operator: Exists}]
      priorityClassName: fencefs
      automountServiceAccountToken: false
      containers:
        - name: reservation
          image: fencefs-csi:0.6.0
          # The variable replaces these arguments, with which an image of 0.5.0 does nothing.
          args: ["--endpoint=unix:///dev/shm/unused.sock", --mount=/unused]
          env: [{name: FENCEFS_CSI_COMMAND, value: idle}]
          resources:
            requests: {cpu: 250m, memory: 4Gi}
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

# Keeps room on each node for the daemon of daemonset.yaml. Request 300 bytes of memory for each key in the store.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs
  labels: {app.kubernetes.io/name: fencefs}
description: Pods of fencefs that wait for room, and preempt nobody.
value: 0
preemptionPolicy: Never
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs-reservation
  labels: {app.kubernetes.io/name: fencefs}
description: The room for the daemon of fencefs. It preempts nobody, and only critical pods preempt it.
# This is the highest priority below the critical classes.
value: 1000000000
preemptionPolicy: Never
---
# Makes the daemon's requests, once for each node. An upgrade runs two pods of the daemon, but only one daemon.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-reservation
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
spec:
  selector:
    matchLabels:
      app: fencefs-reservation
  # A pod that crashes soon after its start must stop the rollout.
  minReadySeconds: 10
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        app: fencefs-reservation
        app.kubernetes.io/name: fencefs
        app.kubernetes.io/component: reservation
    spec:
      nodeSelector: {fencefs: "yes"}
      tolerations: [{operator: Exists}]
      priorityClassName: fencefs-reservation
      automountServiceAccountToken: false
      containers:
        - name: reservation
          image: fencefs-csi:0.8.0
          args: [idle]
          resources:
            requests: {cpu: 250m, memory: 4Gi}
            limits: {memory: 4Gi}
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

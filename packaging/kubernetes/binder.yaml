# The binder of shared claims. It needs the StorageClass of csi-driver.yaml and the PriorityClass of reservation.yaml.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fencefs-binder
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: fencefs-binder
  labels: {app.kubernetes.io/name: fencefs}
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: fencefs-binder
  labels: {app.kubernetes.io/name: fencefs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: fencefs-binder}
subjects:
  - {kind: ServiceAccount, name: fencefs-binder, namespace: fencefs}
---
# Binds shared claims, also while no node runs fencefs. Running pods do not need it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: fencefs-binder
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
spec:
  selector:
    matchLabels:
      app: fencefs-binder
  # A pod that crashes soon after its start must stop the rollout.
  minReadySeconds: 10
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app: fencefs-binder
        app.kubernetes.io/name: fencefs
        app.kubernetes.io/component: binder
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      # A pod that tolerates every taint would stay on a dead node.
      tolerations:
        - {key: CriticalAddonsOnly, operator: Exists}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        - {key: nvidia.com/gpu, operator: Exists}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: fencefs, operator: NotIn, values: ["yes"]}
      priorityClassName: fencefs
      serviceAccountName: fencefs-binder
      containers:
        - name: binder
          image: fencefs-csi:0.8.0
          args: [bind-claims]
          resources: {requests: {cpu: "0", memory: "0"}}
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

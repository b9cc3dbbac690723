# The binder of shared claims. It needs the StorageClass of csi-driver.yaml and the PriorityClass of reservation.yaml.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fencefs-binder
  namespace: fencefs
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: fencefs-binder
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
spec:
  selector:
    matchLabels:
      app: fencefs-binder
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  template:
    metadata:
      labels:
        app: fencefs-binder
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
          image: fencefs-csi:0.6.0
          # The variable replaces these arguments, with which an image of 0.5.0 does nothing.
          args: ["--endpoint=unix:///dev/shm/unused.sock", --mount=/unused]
          env: [{name: FENCEFS_CSI_COMMAND, value: bind-claims}]
          resources: {requests: {cpu: "0", memory: "0"}}
          securityContext:
            runAsUser: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

# The CSI driver, on every node that has the mount of daemonset.yaml (apply that first). It is a pod of its own, so
# that replacing it interrupts no volume. docs/installing.md says where the three images come from.
# Adjust the paths if kubelet's directory is not /var/lib/kubelet.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.fencefs
  labels: {app.kubernetes.io/name: fencefs}
spec:
  attachRequired: false
  # Tells the driver which volumes are inline.
  podInfoOnMount: true
  storageCapacity: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent, Ephemeral]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: fencefs
  labels: {app.kubernetes.io/name: fencefs}
provisioner: csi.fencefs
# A volume is created on the node of its first pod.
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
---
# One claim for pods on many nodes. Each node keeps its own values: nodes do not share them.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: fencefs-shared
  labels: {app.kubernetes.io/name: fencefs}
provisioner: csi.fencefs
parameters:
  shared: "true"
# Until a claim that waits for its first pod is bound, the scheduler allows all its pods only that pod's node.
volumeBindingMode: Immediate
allowVolumeExpansion: true
reclaimPolicy: Delete
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fencefs-csi
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
---
# Both roles are for the provisioner. The driver reads the volumes and claims of the shared class, and records their new sizes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: fencefs-csi
  labels: {app.kubernetes.io/name: fencefs}
rules:
  - apiGroups: [""]
    resources: [nodes, persistentvolumes, persistentvolumeclaims]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [csinodes, storageclasses]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: fencefs-csi
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
rules:
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: fencefs-csi
  labels: {app.kubernetes.io/name: fencefs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: fencefs-csi}
subjects:
  - {kind: ServiceAccount, name: fencefs-csi, namespace: fencefs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: fencefs-csi
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: fencefs-csi}
subjects:
  - {kind: ServiceAccount, name: fencefs-csi, namespace: fencefs}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-csi
  namespace: fencefs
  labels: {app.kubernetes.io/name: fencefs}
spec:
  selector:
    matchLabels:
      app: fencefs-csi
  # A pod that crashes soon after its start must stop the rollout.
  minReadySeconds: 10
  updateStrategy:
    rollingUpdate:
      # Dead nodes count against this number.
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        app: fencefs-csi
        app.kubernetes.io/name: fencefs
        app.kubernetes.io/component: csi
      annotations:
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    spec:
      nodeSelector:
        fencefs: "yes"
      tolerations:
        - operator: Exists
      priorityClassName: system-node-critical
      serviceAccountName: fencefs-csi
      containers:
        - name: driver
          image: fencefs-csi:0.8.0
          args:
            - --endpoint=unix:///csi/csi.sock
            - --mount=/srv/fencefs/mnt
            - --node-id=$(NODE_NAME)
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: FENCEFS_CSI_DRIVE, value: "manual:/var/lib/fencefs"}
            # The driver gives the daemon's pod the CPU weight of the reservation's request.
            - {name: FENCEFS_CSI_DAEMON_CPU, value: "250"}
            - {name: FENCEFS_CSI_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          resources:
            requests: {cpu: "0", memory: "0"}
          securityContext:
            # Required for Bidirectional propagation.
            privileged: true
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: fencefs, mountPath: /srv/fencefs, mountPropagation: HostToContainer}
            - {name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}
            - {name: cgroups, mountPath: /node/sys/fs/cgroup}
            - {name: log-links, mountPath: /node/var/log/containers, readOnly: true}
        - name: registrar
          image: csi-node-driver-registrar:v2.14.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.fencefs/csi.sock
          resources:
            requests: {cpu: "0", memory: "0"}
          securityContext:
            runAsUser: 0
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        - name: provisioner
          image: csi-provisioner:v5.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --node-deployment
            - --strict-topology
            - --immediate-topology=false
            - --enable-capacity
            - --capacity-ownerref-level=0
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources:
            requests: {cpu: "0", memory: "0"}
          securityContext:
            runAsUser: 0
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/csi.fencefs, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: pods, hostPath: {path: /var/lib/kubelet/pods, type: Directory}}
        - {name: fencefs, hostPath: {path: /var/lib/fencefs, type: Directory}}
        - {name: cgroups, hostPath: {path: /sys/fs/cgroup}}
        # Its links tell which pods are the daemon's. The logs to which they lead are not mounted.
        - {name: log-links, hostPath: {path: /var/log/containers, type: DirectoryOrCreate}}

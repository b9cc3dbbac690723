{{- $kubelet := clean .Values.kubeletDir }}
{{- $hasOwnDrive := include "fencefs.hasOwnDrive" . }}
{{- $cpuWeight := include "fencefs.cpuWeight" . }}
{{- if not .Values.erase }}
# The CSI driver is a pod of its own, so that replacing it interrupts no volume.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.fencefs
  labels: {{ include "fencefs.labels" . }}
spec:
  attachRequired: false
  # Tells the driver which volumes are inline.
  podInfoOnMount: true
  storageCapacity: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent, Ephemeral]
{{- if not .Values.sharedOnly }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: fencefs
  labels: {{ include "fencefs.labels" . }}
provisioner: csi.fencefs
# A volume is created on the node of its first pod.
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
{{- end }}
---
# One claim for pods on many nodes. Each node keeps its own values: nodes do not share them.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: fencefs-shared
  labels: {{ include "fencefs.labels" . }}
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
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
---
# Both roles are for the provisioner. The driver reads the volumes and claims of the shared class, and records their new sizes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: fencefs-csi
  labels: {{ include "fencefs.labels" . }}
rules:
{{- if .Values.sharedOnly }}
  - apiGroups: [""]
    resources: [persistentvolumes, persistentvolumeclaims]
    verbs: [get, list, watch]
{{- else }}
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
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
rules:
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: fencefs-csi
  labels: {{ include "fencefs.labels" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: fencefs-csi}
subjects:
  - {kind: ServiceAccount, name: fencefs-csi, namespace: {{ .Release.Namespace | quote }} }
{{- if not .Values.sharedOnly }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: fencefs-csi
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: fencefs-csi}
subjects:
  - {kind: ServiceAccount, name: fencefs-csi, namespace: {{ .Release.Namespace | quote }} }
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-csi
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
spec:
  selector:
    matchLabels:
      app: fencefs-csi
  {{- include "fencefs.minReady" . | nindent 2 }}
  updateStrategy:
    rollingUpdate:
      maxUnavailable: {{ include "fencefs.driversAtOnce" . }}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list . "fencefs-csi" (dict "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false")) | nindent 6 }}
    spec:
      {{- include "fencefs.privilegedPod" . | nindent 6 }}
      serviceAccountName: fencefs-csi
      {{- if $hasOwnDrive }}
      # The driver may be killed at any point. The container `drive` ignores SIGTERM as process 1.
      terminationGracePeriodSeconds: 2
      {{- end }}
      containers:
        - name: driver
          {{- include "fencefs.imageFields" (list . (include "fencefs.driverImage" .)) | nindent 10 }}
          args:
            - --endpoint=unix:///csi/csi.sock
            - --mount=/srv/fencefs/mnt
            - --node-id=$(NODE_NAME)
            {{- range .Values.driver.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: FENCEFS_CSI_DRIVE, value: {{ include "fencefs.drive" . | quote }} }
            {{- if $cpuWeight }}
            # The driver gives the daemon's pod the CPU weight of the reservation's request.
            - {name: FENCEFS_CSI_DAEMON_CPU, value: {{ quote $cpuWeight }} }
            - {name: FENCEFS_CSI_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            {{- end }}
          resources: {{ include "fencefs.resources" .Values.driver.resources }}
          securityContext:
            # Required for Bidirectional propagation.
            privileged: true
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: fencefs, mountPath: /srv/fencefs, mountPropagation: HostToContainer}
            - {name: pods, mountPath: {{ $kubelet }}/pods, mountPropagation: Bidirectional}
            {{- if $cpuWeight }}
            - {name: cgroups, mountPath: /node/sys/fs/cgroup}
            - {name: log-links, mountPath: /node/var/log/containers, readOnly: true}
            {{- end }}
        - name: registrar
          {{- include "fencefs.imageFields" (list . (include "fencefs.image" (list .Values.sidecars.registry "csi-node-driver-registrar" .Values.sidecars.registrarTag .Values.sidecars.registrarDigest))) | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $kubelet }}/plugins/csi.fencefs/csi.sock
          resources: {{ include "fencefs.resources" .Values.sidecars.resources }}
          securityContext:
            runAsUser: 0
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        {{- if not .Values.sharedOnly }}
        - name: provisioner
          {{- include "fencefs.imageFields" (list . (include "fencefs.image" (list .Values.sidecars.registry "csi-provisioner" .Values.sidecars.provisionerTag .Values.sidecars.provisionerDigest))) | nindent 10 }}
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
          resources: {{ include "fencefs.resources" .Values.sidecars.resources }}
          securityContext:
            runAsUser: 0
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
        {{- if $hasOwnDrive }}
        {{- include "fencefs.driveContainer" (list . "drive" "prepare-node" "--stay") | nindent 8 }}
          # With hostPID instead, the sidecars would see the node's processes too.
          volumeMounts:
            - {name: proc, mountPath: /proc}
        {{- end }}
      volumes:
        - {name: socket, hostPath: {path: {{ $kubelet }}/plugins/csi.fencefs, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: {{ $kubelet }}/plugins_registry, type: Directory}}
        - {name: pods, hostPath: {path: {{ $kubelet }}/pods, type: Directory}}
        - {name: fencefs, hostPath: {path: {{ include "fencefs.path" . | quote }}, type: {{ include "fencefs.pathType" . }} }}
        {{- if $cpuWeight }}
        - {name: cgroups, hostPath: {path: /sys/fs/cgroup}}
        # Its links tell which pods are the daemon's. The logs to which they lead are not mounted.
        - {name: log-links, hostPath: {path: /var/log/containers, type: DirectoryOrCreate}}
        {{- end }}
        {{- if $hasOwnDrive }}
        - {name: proc, hostPath: {path: /proc, type: Directory}}
        {{- end }}
{{- end }}

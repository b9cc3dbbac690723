{{- if not .Values.erase }}
{{- $binder := .Values.binder | default dict }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fencefs-binder
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: fencefs-binder
  labels: {{ include "fencefs.labels" . }}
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
  labels: {{ include "fencefs.labels" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: fencefs-binder}
subjects:
  - {kind: ServiceAccount, name: fencefs-binder, namespace: {{ .Release.Namespace | quote }} }
---
# Binds shared claims, also while no node runs fencefs. Running pods do not need it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: fencefs-binder
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
spec:
  selector:
    matchLabels:
      app: fencefs-binder
  {{- include "fencefs.minReady" . | nindent 2 }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list . "fencefs-binder" dict) | nindent 6 }}
    spec:
      nodeSelector: {{ merge (include "fencefs.withoutNulls" $binder.nodeSelector | fromJson) (dict "kubernetes.io/os" "linux") | toJson }}
      {{- with $binder.tolerations }}
      tolerations: {{ toJson . }}
      {{- else }}
      # A pod that tolerates every taint would stay on a dead node.
      tolerations:
        - {key: CriticalAddonsOnly, operator: Exists}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        - {key: nvidia.com/gpu, operator: Exists}
      {{- end }}
      {{- with $binder.affinity }}
      affinity: {{ toJson . }}
      {{- else }}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $label, $value := include "fencefs.nodeSelector" . | fromJson }}
            - weight: 100
              preference:
                matchExpressions:
                  - {key: {{ quote $label }}, operator: NotIn, values: [{{ quote $value }}]}
            {{- end }}
      {{- end }}
      {{- include "fencefs.pullSecrets" . | nindent 6 }}
      priorityClassName: {{ $binder.priorityClassName | default "fencefs" | quote }}
      serviceAccountName: fencefs-binder
      containers:
        - name: binder
          {{- if .Values.sharedOnly }}
          {{- include "fencefs.imageFields" (list . (include "fencefs.driverImage" .)) | nindent 10 }}
          # No node binds claims, so an image without this command must fail.
          args: [bind-claims]
          {{- else }}
          {{- include "fencefs.run" (list . (include "fencefs.driverImage" .) "bind-claims") | nindent 10 }}
          {{- end }}
          resources: {{ include "fencefs.resources" $binder.resources }}
          {{- include "fencefs.unprivileged" . | nindent 10 }}
{{- end }}

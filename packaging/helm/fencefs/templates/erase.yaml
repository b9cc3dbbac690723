{{- if .Values.erase }}
# Takes the place of the other DaemonSets. A pod is ready once its node is clean.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-erase
  namespace: {{ .Release.Namespace | quote }}
spec:
  selector:
    matchLabels:
      app: fencefs-erase
  # Helm 3's --wait does not wait for as many pods as may be unavailable.
  updateStrategy:
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list . "fencefs-erase" dict) | nindent 6 }}
    spec:
      {{- include "fencefs.privilegedPod" . | nindent 6 }}
      automountServiceAccountToken: false
      hostPID: true
      initContainers:
        {{- include "fencefs.driveContainer" (list . "erase" "erase-node") | nindent 8 }}
      containers:
        {{- include "fencefs.driveContainer" (list . "erased" "erase-node" "--stay") | nindent 8 }}
{{- end }}

{{- if .Values.erase }}
# Takes the place of the other DaemonSets. A pod is ready once its node is clean.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-erase
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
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
        {{- include "fencefs.awaitErased" . | nindent 8 }}
      containers:
        {{- include "fencefs.driveContainer" (list . "erased" "erase-node" "--stay") | nindent 8 }}
---
# Erases nothing. Its pod stays unready on a node that has a store, also if nodeSelector misses that node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-erase-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
spec:
  selector:
    matchLabels:
      app: fencefs-erase-check
  updateStrategy:
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list . "fencefs-erase-check" dict) | nindent 6 }}
    spec:
      # kubelet sets this label when the driver registers, and leaves it there.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: csi.fencefs/node, operator: Exists}]
      tolerations: [{operator: Exists}]
      {{- include "fencefs.pullSecrets" . | nindent 6 }}
      {{- include "fencefs.privileges" . | nindent 6 }}
      automountServiceAccountToken: false
      hostPID: true
      initContainers:
        {{- include "fencefs.awaitErased" . | nindent 8 }}
      containers:
        - name: clean
          {{- include "fencefs.run" (list . (include "fencefs.driverImage" .) "idle") | nindent 10 }}
          resources: {{ include "fencefs.resources" (.Values.helpers).resources }}
          {{- include "fencefs.unprivileged" . | nindent 10 }}
{{- end }}

{{- /*
Stops the DaemonSets that `erase` leaves out, wherever nothing may delete them. Rendered manifests may be applied
without pruning, and Helm forgets the objects that a failed upgrade has created.
*/}}
{{- $hasCluster := include "fencefs.hasCluster" . }}
{{- range $name := ternary (list "fencefs" "fencefs-csi" "fencefs-reservation") (list "fencefs-erase" "fencefs-erase-check") .Values.erase }}
{{- if or (not $hasCluster) (and (not $.Values.erase) (lookup "apps/v1" "DaemonSet" $.Release.Namespace $name)) }}
---
# Selects no node, which ends the pods of an earlier DaemonSet of this name.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" $ }}
spec:
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list $ $name dict) | nindent 6 }}
    spec:
      nodeSelector: {csi.fencefs/no-node: "true"}
      automountServiceAccountToken: false
      containers:
        - name: none
          {{- include "fencefs.run" (list $ (include "fencefs.driverImage" $) "idle") | nindent 10 }}
          resources: {{ include "fencefs.resources" $.Values.driver.resources }}
          {{- include "fencefs.unprivileged" $ | nindent 10 }}
{{- end }}
{{- end }}

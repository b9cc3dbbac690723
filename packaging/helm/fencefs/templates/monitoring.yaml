{{- /* files/ has copies from packaging/prometheus and packaging/grafana, since a copied chart loses its links. */ -}}
{{- $monitoring := .Values.monitoring }}
{{- $labels := merge (include "fencefs.withoutNulls" $monitoring.labels | fromJson) (include "fencefs.labels" . | fromJson) }}
{{- if $monitoring.podMonitor }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace "fencefs-metrics" }}
---
# The daemons give the volumes' metrics only to a client with this token.
apiVersion: v1
kind: Secret
metadata:
  name: fencefs-metrics
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
data:
  token: {{ dig "data" "token" (randAlphaNum 40 | b64enc) $kept | quote }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: fencefs
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      app: fencefs
  # The alerts look for the job fencefs, and name the instance.
  jobLabel: app
  podMetricsEndpoints:
    - port: metrics
      authorization:
        credentials: {name: fencefs-metrics, key: token}
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: fencefs
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: fencefs-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge dict $labels (dict "grafana_dashboard" "1") | toJson }}
data:
  fencefs.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}

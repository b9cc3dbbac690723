apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs
  labels: {{ include "fencefs.labels" . }}
description: Pods of fencefs that wait for room, and preempt nobody.
value: 0
preemptionPolicy: Never
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs-reservation
  labels: {{ include "fencefs.labels" . }}
description: The room for the daemon of fencefs. It preempts nobody, and only critical pods preempt it.
# This is the highest priority below the critical classes.
value: 1000000000
preemptionPolicy: Never
{{- if not .Values.erase }}
{{- $resources := include "fencefs.reservationResources" . | fromJson }}
{{- /*
While a pod is replaced, a Pending pod can take its room. So an image that works stays until the registry changes.
The update strategy OnDelete would make Helm 4's --wait time out.
*/}}
{{- $image := include "fencefs.driverImage" . | trimAll `"` }}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "fencefs-reservation" }}
{{- $running := (first .spec.template.spec.containers).image }}
{{- $works := and .status.numberAvailable (eq (int .status.updatedNumberScheduled) (int .status.desiredNumberScheduled)) }}
{{- if and $works (eq (dir $running) (dir $image)) }}{{ $image = $running }}{{ end }}
{{- end }}
{{- if $resources.requests }}
---
# Makes the daemon's requests, once for each node. An upgrade runs two pods of the daemon, but only one daemon.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-reservation
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ include "fencefs.labels" . }}
spec:
  selector:
    matchLabels:
      app: fencefs-reservation
  {{- include "fencefs.minReady" . | nindent 2 }}
  updateStrategy:
    rollingUpdate:
      maxUnavailable: {{ include "fencefs.driversAtOnce" . }}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list $ "fencefs-reservation" dict) | nindent 6 }}
    spec:
      {{- include "fencefs.nodePod" $ | nindent 6 }}
      priorityClassName: {{ include "fencefs.reservationClass" . | quote }}
      automountServiceAccountToken: false
      containers:
        - name: reservation
          {{- include "fencefs.run" (list . (quote $image) "idle") | nindent 10 }}
          resources: {{ toJson $resources }}
          {{- include "fencefs.unprivileged" $ | nindent 10 }}
{{- end }}
{{- end }}

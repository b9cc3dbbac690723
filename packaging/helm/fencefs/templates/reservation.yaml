apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs
description: Pods of fencefs that wait for room, and preempt nobody.
# Among pods of one priority, the scheduler preempts the youngest. So a rollback to a version whose daemon makes
# its own requests takes the room of the reservation, and not that of an older engine.
value: 0
preemptionPolicy: Never
{{- if not .Values.erase }}
{{- $requests := include "fencefs.reserved" . | fromJson }}
{{- /*
While a pod is replaced, a Pending pod can take its room. So an image that works stays until the registry changes.
The update strategy OnDelete would make Helm 4's --wait time out.
*/}}
{{- $image := include "fencefs.driverImage" . | trimAll `"` }}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "fencefs-reservation" }}
{{- $running := (first .spec.template.spec.containers).image }}
{{- if and .status.numberReady (eq (dir $running) (dir $image)) }}{{ $image = $running }}{{ end }}
{{- end }}
{{- with pick $requests "cpu" "memory" "ephemeral-storage" }}
---
# Makes the daemon's requests, once for each node. An upgrade runs two pods of the daemon, but only one daemon.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fencefs-reservation
  namespace: {{ $.Release.Namespace | quote }}
spec:
  selector:
    matchLabels:
      app: fencefs-reservation
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      {{- include "fencefs.podMetadata" (list $ "fencefs-reservation" dict) | nindent 6 }}
    spec:
      {{- include "fencefs.nodePod" $ | nindent 6 }}
      priorityClassName: {{ ($.Values.reservation).priorityClassName | default "fencefs" | quote }}
      automountServiceAccountToken: false
      containers:
        - name: reservation
          image: {{ quote $image }}
          {{- include "fencefs.commandOrIdle" "idle" | nindent 10 }}
          resources:
            requests: {{ toJson . }}
          {{- include "fencefs.unprivileged" $ | nindent 10 }}
{{- end }}
{{- end }}

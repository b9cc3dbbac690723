{{- if not .Values.erase }}
{{- $requests := include "fencefs.withoutNulls" (.Values.daemon.resources).requests | fromJson }}
{{- /* As in Kubernetes, a limit without a request is also the request. */}}
{{- range $name, $limit := include "fencefs.withoutNulls" (.Values.daemon.resources).limits | fromJson }}
{{- if not (hasKey $requests $name) }}{{ $_ := set $requests $name $limit }}{{ end }}
{{- end }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: fencefs
description: Pods of fencefs that wait for room, and preempt nobody.
# Among pods of one priority, the scheduler preempts the youngest. So a rollback to a version whose daemon makes
# its own requests takes the room of the reservation, and not that of an older engine.
value: 0
preemptionPolicy: Never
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
          image: {{ include "fencefs.driverImage" $ }}
          {{- if include "fencefs.hasOldImages" $ }}
          # A driver that nobody calls is idle too.
          args: ["--endpoint=unix:///dev/shm/unused.sock", --mount=/unused]
          {{- else }}
          args: [idle]
          {{- end }}
          resources:
            requests: {{ toJson . }}
          {{- include "fencefs.unprivileged" $ | nindent 10 }}
{{- end }}
{{- end }}

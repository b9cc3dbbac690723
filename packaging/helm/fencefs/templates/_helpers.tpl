{{/*
`helm upgrade --reuse-values` takes the defaults from the older chart, and keeps nulls. So each value that
0.5.0 lacks has its default in the templates too, and any optional value may be null.
*/}}

{{/* A map without its null entries, as JSON. */}}
{{- define "fencefs.withoutNulls" -}}
{{- $kept := dict }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $kept $key $value }}{{ end }}
{{- end }}
{{- toJson $kept }}
{{- end }}

{{/* An image's name, from a list of its registry, its repository, its tag and its digest. */}}
{{- define "fencefs.image" -}}
{{- $registry := index . 0 | trimSuffix "/" -}}
{{- $name := printf "%s%s:%s" (ternary "" (print $registry "/") (empty $registry)) (index . 1) (index . 2) -}}
{{- list $name (index . 3) | compact | join "@" | quote -}}
{{- end }}

{{/*
Runs a command of fencefs-csi that 0.5.0 lacks. A tag does not tell an image's version, so every container's
arguments must suit 0.5.0. It ignores the variable, and idles as a driver that nobody calls.
*/}}
{{- define "fencefs.commandOrIdle" -}}
args: ["--endpoint=unix:///dev/shm/unused.sock", --mount=/unused]
env:
  {{- if contains "$(POD_UID)" . }}
  - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
  {{- end }}
  - {name: FENCEFS_CSI_COMMAND, value: {{ quote . }} }
{{- end }}

{{- define "fencefs.daemonImage" -}}
{{ include "fencefs.image" (list .Values.image.registry "fencefs" (.Values.image.tag | default .Chart.AppVersion) .Values.image.daemonDigest) }}
{{- end }}

{{- define "fencefs.driverImage" -}}
{{ include "fencefs.image" (list .Values.image.registry "fencefs-csi" (.Values.image.tag | default .Chart.AppVersion) .Values.image.driverDigest) }}
{{- end }}

{{/* The node's directory with the store. */}}
{{- define "fencefs.drivePath" -}}
{{- $usual := ternary (print .Values.kubeletDir "/fencefs") "/var/lib/fencefs" (eq .Values.drive.type "kubelet") -}}
{{ .Values.drive.path | default $usual | clean }}
{{- end }}

{{- define "fencefs.drive" -}}
{{ .Values.drive.type }}:{{ include "fencefs.drivePath" . }}
{{- end }}

{{/* Not empty if the store has a drive of its own, which can be missing. */}}
{{- define "fencefs.hasOwnDrive" -}}
{{ if has .Values.drive.type (list "mounted" "blank") }}yes{{ end }}
{{- end }}

{{/* The node's directory with the mountpoint. It must be there without the drive. */}}
{{- define "fencefs.path" -}}
{{ ternary (include "fencefs.drivePath" .) (print .Values.kubeletDir "/fencefs" | clean) (empty (include "fencefs.hasOwnDrive" .)) }}
{{- end }}

{{- define "fencefs.pathType" -}}
{{ ternary "Directory" "DirectoryOrCreate" (eq .Values.drive.type "manual") }}
{{- end }}

{{/* The labels of the nodes that get a store, as JSON. */}}
{{- define "fencefs.nodeSelector" -}}
{{- $labels := dict }}
{{- range $label, $value := .Values.nodeSelector }}
{{- if kindIs "string" $value }}{{ $_ := set $labels $label $value }}{{ end }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* A pod's labels and annotations, from a list of the root context, its label app and its own annotations. */}}
{{- define "fencefs.podMetadata" -}}
{{- $values := (index . 0).Values -}}
labels:
  {{- set (include "fencefs.withoutNulls" $values.podLabels | fromJson) "app" (index . 1) | toYaml | nindent 2 }}
{{- with merge (include "fencefs.withoutNulls" $values.podAnnotations | fromJson) (index . 2) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "fencefs.pullSecrets" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The fields of each pod that runs on the nodes with a store. */}}
{{- define "fencefs.nodePod" -}}
nodeSelector: {{ include "fencefs.nodeSelector" . }}
tolerations: {{ .Values.tolerations | default list | toJson }}
{{- with .Values.affinity }}
affinity: {{ toJson . }}
{{- end }}
{{- include "fencefs.pullSecrets" . }}
{{- end }}

{{- define "fencefs.privilegedPod" -}}
{{ include "fencefs.nodePod" . }}
{{ include "fencefs.privileges" . }}
{{- end }}

{{- define "fencefs.privileges" -}}
priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | quote }}
{{- with .Values.seLinuxOptions }}
securityContext:
  seLinuxOptions: {{ include "fencefs.withoutNulls" . }}
{{- end }}
{{- end }}

{{- define "fencefs.unprivileged" -}}
securityContext:
  runAsUser: 65534
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/*
A container's resources, as JSON. A critical pod preempts others for its requests, and Kubernetes takes a
missing request from the limit or from a LimitRange. So a request that is not given is zero.
*/}}
{{- define "fencefs.resources" -}}
{{- $given := . | default dict }}
{{- $zeros := dict "cpu" "0" "memory" "0" }}
{{- $resources := dict }}
{{- with include "fencefs.withoutNulls" $given.limits | fromJson }}
{{- $_ := set $resources "limits" . }}
{{- if hasKey . "ephemeral-storage" }}{{ $_ := set $zeros "ephemeral-storage" "0" }}{{ end }}
{{- end }}
{{- set $resources "requests" (merge (include "fencefs.withoutNulls" $given.requests | fromJson) $zeros) | toJson }}
{{- end }}

{{/* The requests that are reserved for the daemon, as JSON. As in Kubernetes, a limit without a request is also the request. */}}
{{- define "fencefs.reserved" -}}
{{- $requests := include "fencefs.withoutNulls" (.Values.daemon.resources).requests | fromJson }}
{{- range $name, $limit := include "fencefs.withoutNulls" (.Values.daemon.resources).limits | fromJson }}
{{- if not (hasKey $requests $name) }}{{ $_ := set $requests $name $limit }}{{ end }}
{{- end }}
{{- toJson $requests }}
{{- end }}

{{/* A quantity such as 250m or 4Gi, as a plain number. */}}
{{- define "fencefs.number" -}}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 }}
{{- $factor := 1 }}
{{- range list "Ki" "Mi" "Gi" "Ti" "Pi" "Ei" }}
{{- $factor = mul $factor 1024 }}
{{- $_ := set $factors . $factor }}
{{- end }}
{{- $unit := regexFind "[A-Za-z]+$" (toString .) }}
{{- mulf (toString . | trimSuffix $unit) (get $factors $unit) }}
{{- end }}

{{/* A container that works on the node's drive, from a list of the root context, its name and its first arguments. */}}
{{- define "fencefs.driveContainer" -}}
{{- $root := index . 0 -}}
- name: {{ index . 1 }}
  image: {{ include "fencefs.driverImage" $root }}
  args:
    {{- range slice . 2 }}
    - {{ . }}
    {{- end }}
    {{- range $root.Values.drive.devices }}
    - {{ print "--device=" . | quote }}
    {{- end }}
    {{- if include "fencefs.hasOwnDrive" $root }}
    - {{ print "--mount-parent=" (include "fencefs.path" $root) | quote }}
    {{- end }}
    - {{ include "fencefs.drivePath" $root | quote }}
  resources: {{ include "fencefs.resources" dict }}
  # `kubectl describe pod` then shows why it refuses.
  terminationMessagePolicy: FallbackToLogsOnError
  securityContext:
    privileged: true
{{- end }}

{{/* An init container that waits until its node has no store. An image of 0.5.0 only prints its version. */}}
{{- define "fencefs.awaitErased" -}}
{{- $kubelet := clean .Values.kubeletDir -}}
- name: check
  image: {{ include "fencefs.driverImage" . }}
  args: [--version]
  env:
    - name: FENCEFS_CSI_COMMAND
      value: {{ printf "await-erased %s %s kubelet:%s/fencefs" $kubelet (include "fencefs.drive" .) $kubelet | quote }}
  resources: {{ include "fencefs.resources" dict }}
  terminationMessagePolicy: FallbackToLogsOnError
  securityContext:
    privileged: true
{{- end }}

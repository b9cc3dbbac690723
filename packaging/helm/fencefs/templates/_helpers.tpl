{{/*
`helm upgrade --reuse-values` takes the defaults from the older chart, and keeps nulls. So an optional value
may be missing or null, and has its default in the templates too.
*/}}

{{/* Not empty if Helm can query the cluster. Otherwise a lookup finds not even a built-in class. */}}
{{- define "fencefs.hasCluster" -}}
{{ if lookup "scheduling.k8s.io/v1" "PriorityClass" "" "system-node-critical" }}yes{{ end }}
{{- end }}

{{- define "fencefs.driversAtOnce" -}}
{{ (.Values.rollout).drivers | default "10%" }}
{{- end }}

{{- define "fencefs.reservationClass" -}}
{{ (.Values.reservation).priorityClassName | default "fencefs-reservation" }}
{{- end }}

{{- define "fencefs.minReady" -}}
# A pod that crashes soon after its start must stop the rollout.
minReadySeconds: 10
{{- end }}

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

{{/* A container's image and pull policy, from a list of the root context and the image. */}}
{{- define "fencefs.imageFields" -}}
image: {{ index . 1 }}
{{- with (index . 0).Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* Runs a command of fencefs-csi, from a list of the root context, the image and the command's words. */}}
{{- define "fencefs.run" -}}
{{ include "fencefs.imageFields" . }}
args: {{ slice . 2 | toJson }}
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

{{/* The labels of every object, as JSON. */}}
{{- define "fencefs.labels" -}}
{{- $labels := dict "app.kubernetes.io/name" "fencefs" "app.kubernetes.io/instance" .Release.Name }}
{{- $_ := set $labels "app.kubernetes.io/version" .Chart.AppVersion }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .Release.Service }}
{{- set $labels "helm.sh/chart" (print "fencefs-" .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-._") | toJson }}
{{- end }}

{{/*
A pod's labels and annotations, from a list of the root context, its label app and its own annotations.
No label names a version, or each upgrade would replace the reservation's pods.
*/}}
{{- define "fencefs.podMetadata" -}}
{{- $values := (index . 0).Values -}}
{{- $app := index . 1 -}}
{{- $usual := pick (include "fencefs.labels" (index . 0) | fromJson) "app.kubernetes.io/name" "app.kubernetes.io/instance" -}}
{{- $_ := set $usual "app.kubernetes.io/component" (ternary "daemon" (trimPrefix "fencefs-" $app) (eq $app "fencefs")) -}}
labels:
  {{- merge (dict "app" $app) (include "fencefs.withoutNulls" $values.podLabels | fromJson) $usual | toYaml | nindent 2 }}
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

{{/*
The reservation's resources, as JSON. It has limits, since a LimitRange's defaults may be below its requests.
A CPU limit that equals the request would make the pod Guaranteed, and its weight would not count for the daemon.
*/}}
{{- define "fencefs.reservationResources" -}}
{{- $requests := pick (include "fencefs.reserved" . | fromJson) "cpu" "memory" "ephemeral-storage" }}
{{- $limits := dict }}
{{- range $name, $request := omit $requests "cpu" }}
{{- /* The container could not start within a tiny limit. */}}
{{- if ge (include "fencefs.number" $request | float64) 32e6 }}{{ $_ := set $limits $name $request }}{{ end }}
{{- end }}
{{- with ((.Values.daemon.resources).limits).cpu }}
{{- if gt (include "fencefs.number" . | float64) (include "fencefs.number" $requests.cpu | float64) }}{{ $_ := set $limits "cpu" . }}{{ end }}
{{- end }}
{{- $given := include "fencefs.withoutNulls" ((.Values.reservation).resources).limits | fromJson }}
{{- dict "requests" $requests "limits" (merge $given $limits) | toJson }}
{{- end }}

{{/* The reserved thousandths of a core, whose weight the daemon's pod needs. Empty if that pod requests CPU itself. */}}
{{- define "fencefs.cpuWeight" -}}
{{- if not (include "fencefs.number" ((.Values.daemon.ownRequests).cpu | default 0) | float64) }}
{{- $cores := include "fencefs.number" ((include "fencefs.reserved" . | fromJson).cpu | default 0) }}
{{- mulf $cores 1000 | ceil | int64 | default "" }}
{{- end }}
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
  {{- include "fencefs.imageFields" (list $root (include "fencefs.driverImage" $root)) | nindent 2 }}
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
  resources: {{ include "fencefs.resources" ($root.Values.helpers).resources }}
  # `kubectl describe pod` then shows why it refuses.
  terminationMessagePolicy: FallbackToLogsOnError
  securityContext:
    privileged: true
{{- end }}

{{/* An init container that waits until its node has no store. */}}
{{- define "fencefs.awaitErased" -}}
{{- $kubelet := clean .Values.kubeletDir -}}
{{- $usual := printf "kubelet:%s/fencefs" $kubelet -}}
- name: check
  {{- include "fencefs.run" (list . (include "fencefs.driverImage" .) "await-erased" $kubelet (include "fencefs.drive" .) $usual) | nindent 2 }}
  resources: {{ include "fencefs.resources" (.Values.helpers).resources }}
  terminationMessagePolicy: FallbackToLogsOnError
  securityContext:
    privileged: true
{{- end }}

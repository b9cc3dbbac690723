{{- /* Refuses values that the schema cannot judge, before anything is changed. */ -}}
{{- if not .Values.defaultsVersion }}
{{- fail "defaultsVersion is missing, so these values have the defaults of a chart before 0.7.0: upgrade once with --reset-then-reuse-values in place of --reuse-values" }}
{{- end }}
{{- if not (include "fencefs.nodeSelector" . | fromJson) }}
{{- fail "nodeSelector is empty, so every node would get a store, also those of the control plane: name a label, or kubernetes.io/os: linux for all nodes" }}
{{- end }}
{{- if (.Values.podLabels).app }}
{{- fail "podLabels.app is refused, because the chart selects its pods by that label" }}
{{- end }}

{{- $classes := dict "priorityClassName" .Values.priorityClassName }}
{{- if not .Values.erase }}
{{- $_ := set $classes "reservation.priorityClassName" (.Values.reservation).priorityClassName }}
{{- $_ := set $classes "binder.priorityClassName" (.Values.binder).priorityClassName }}
{{- end }}
{{- range $part := ternary (list "helpers") (list "daemon" "driver" "sidecars" "binder" "helpers" "reservation") .Values.erase }}
{{- $values := index $.Values $part | default dict }}
{{- if eq $part "reservation" }}{{ $values = dict "resources" (include "fencefs.reservationResources" $ | fromJson) }}{{ end }}
{{- $limits := include "fencefs.withoutNulls" ($values.resources).limits | fromJson }}
{{- range $field, $given := dict "resources.limits" $limits "resources.requests" ($values.resources).requests "ownRequests" $values.ownRequests }}
{{- range $name, $quantity := include "fencefs.withoutNulls" $given | fromJson }}
{{- if not (regexMatch "^(cpu|memory|ephemeral-storage|hugepages-.+|.+/.+)$" $name) }}
{{- fail (printf "%s.%s.%s is not the name of a resource, such as cpu or memory" $part $field $name) }}
{{- end }}
{{- $limit := dig $name $quantity $limits }}
{{- if gt (include "fencefs.number" $quantity | float64) (include "fencefs.number" $limit | float64) }}
{{- $requester := ternary "daemon" $part (eq $part "reservation") }}
{{- fail (printf "%s.%s.%s is %v, which is above %s.resources.limits.%s of %v: lower the request, or raise the limit" $requester $field $name $quantity $part $name $limit) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A parent chart may bring the class with it. */}}
{{- if not (contains "/charts/" .Template.BasePath) }}
{{- range $field, $class := $classes }}
{{- if and $class (not (has $class (list "fencefs" "fencefs-reservation" "system-node-critical"))) }}
{{- if and (include "fencefs.hasCluster" $) (not (lookup "scheduling.k8s.io/v1" "PriorityClass" "" $class)) }}
{{- fail (printf "%s is %s, and the cluster has no such PriorityClass: create it first, or correct the name" $field $class) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $drive := .Values.drive }}
{{- if and (eq $drive.type "blank") (not $drive.devices) }}
{{- fail "drive.devices is empty: the drive.type blank needs at least one device" }}
{{- end }}
{{- if and (ne $drive.type "blank") $drive.devices }}
{{- fail (printf "drive.devices is only for the drive.type blank, and the type is %s" $drive.type) }}
{{- end }}

{{- if and (include "fencefs.hasOwnDrive" .) (hasPrefix (print (include "fencefs.drivePath" . | trimSuffix "/") "/") (print (include "fencefs.path" .) "/")) }}
{{- fail "drive.path holds kubelet's directory: use the drive.type kubelet for that disk" }}
{{- end }}

{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "fencefs" }}
{{- $pod := .spec.template.spec }}
{{- $old := "" }}
{{- range $pod.volumes }}
{{- if eq .name "fencefs" }}{{ $old = clean .hostPath.path }}{{ end }}
{{- end }}
{{- $hadOwnDrive := false }}
{{- range $pod.initContainers }}
{{- if has "prepare-node" (.args | default list) }}{{ $old = last .args }}{{ $hadOwnDrive = true }}{{ end }}
{{- end }}
{{- $path := include "fencefs.drivePath" $ }}
{{- if ne $old $path }}
{{- fail (printf "drive.path would change from %s to %s, and running pods would lose their volumes: set drive.path=%s, or uninstall first" $old $path $old) }}
{{- end }}
{{- if eq $hadOwnDrive (empty (include "fencefs.hasOwnDrive" $)) }}
{{- fail (printf "the drive.type %s would move the mount, and running pods would lose their volumes: keep the earlier type, which is manual for the manifests, or uninstall first" $drive.type) }}
{{- end }}
{{- end }}

{{- if .Values.sharedOnly }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- if and (eq (dig "spec" "csi" "driver" "" .) "csi.fencefs") (hasPrefix "csi." (dig "spec" "csi" "volumeHandle" "" .)) }}
{{- fail (printf "sharedOnly is refused while the PersistentVolume %s belongs to one node, since nothing would delete it: delete its claim first" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- if .Values.erase }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- if eq (dig "spec" "csi" "driver" "" .) "csi.fencefs" }}
{{- fail (printf "erase is refused while the PersistentVolume %s exists: delete its claim, and wait until it is gone" .metadata.name) }}
{{- end }}
{{- end }}
{{- range $pod := (lookup "v1" "Pod" "" "").items }}
{{- range $pod.spec.volumes }}
{{- if eq (dig "csi" "driver" "" .) "csi.fencefs" }}
{{- fail (printf "erase is refused while the pod %s/%s has an inline volume: delete that pod" $pod.metadata.namespace $pod.metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

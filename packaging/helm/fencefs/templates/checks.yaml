{{- /* Refuses values that the schema cannot judge, before anything is changed. */ -}}
{{- if not (include "fencefs.nodeSelector" . | fromJson) }}
{{- fail "nodeSelector is empty, so every node would get a store, also those of the control plane: name a label, or kubernetes.io/os: linux for all nodes" }}
{{- end }}
{{- if (.Values.podLabels).app }}
{{- fail "podLabels.app is refused, because the chart selects its pods by that label" }}
{{- end }}
{{- $quantities := dict "daemon.ownRequests" .Values.daemon.ownRequests }}
{{- range $part := list "driver" "sidecars" "binder" }}
{{- range $kind, $given := (index $.Values $part | default dict).resources }}
{{- $_ := set $quantities (printf "%s.resources.%s" $part $kind) $given }}
{{- end }}
{{- end }}
{{- range $field, $given := $quantities }}
{{- range $name, $_ := include "fencefs.withoutNulls" $given | fromJson }}
{{- if not (regexMatch "^(cpu|memory|ephemeral-storage|hugepages-.+|.+/.+)$" $name) }}
{{- fail (printf "%s.%s is not the name of a resource, such as cpu or memory" $field $name) }}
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
{{- range $pod.initContainers }}{{ $old = last .args }}{{ end }}
{{- $path := include "fencefs.drivePath" $ }}
{{- if ne $old $path }}
{{- fail (printf "drive.path would change from %s to %s, and running pods would lose their volumes: set drive.path=%s, or uninstall first" $old $path $old) }}
{{- end }}
{{- if ne (empty $pod.initContainers) (empty (include "fencefs.hasOwnDrive" $)) }}
{{- fail (printf "the drive.type %s would move the mount, and running pods would lose their volumes: keep the earlier type, which is manual for the manifests, or uninstall first" $drive.type) }}
{{- end }}
{{- end }}

{{- if .Values.sharedOnly }}
{{- if include "fencefs.hasOldImages" . }}
{{- fail "sharedOnly needs an image.tag of 0.6.0 or newer" }}
{{- end }}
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

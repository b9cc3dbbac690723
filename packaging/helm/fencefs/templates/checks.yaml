{{- /* Refuses values that the schema cannot judge, before anything is changed. */ -}}
{{- if not .Values.nodeSelector }}
{{- fail "nodeSelector is empty, so every node would get a store, also those of the control plane: name a label, or kubernetes.io/os: linux for all nodes" }}
{{- end }}
{{- $drive := .Values.drive }}
{{- if and (eq $drive.type "blank") (not $drive.devices) }}
{{- fail "drive.devices is empty: the drive.type blank needs at least one device" }}
{{- end }}
{{- if and (ne $drive.type "blank") $drive.devices }}
{{- fail (printf "drive.devices is only for the drive.type blank, and the type is %s" $drive.type) }}
{{- end }}

{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace "fencefs" }}
{{- $path := include "fencefs.path" $ }}
{{- range .spec.template.spec.volumes }}
{{- if and (eq .name "fencefs") (ne (clean .hostPath.path) $path) }}
{{- fail (printf "drive.path would change from %s to %s, and running pods would lose their volumes: set drive.path=%s, or uninstall first" .hostPath.path $path .hostPath.path) }}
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

{{/*
Combines the volumes of the chart and of the user. Each part takes a pod as in _pods.tpl. An entry of its `volumes` has a
`name`, a `source` unless it is a claim of the StatefulSet, and a `mount` if the first container uses it.
*/}}

{{/* Takes a pod and the name of a volume of the user. Adds a prefix if the chart has the same name, such as `data`. */}}
{{- define "mosec.userVolumeName" -}}
{{ range (first .).volumes }}{{ if eq .name (last $) }}user-{{ end }}{{ end }}{{ last . }}
{{- end }}

{{- define "mosec.volumes" -}}
volumes:
  {{- range .volumes }}
  {{- if .source }}
  - {{ set (deepCopy .source) "name" .name | toJson }}
  {{- end }}
  {{- end }}
  {{- range .values.volumes }}
  - {{ set (deepCopy .) "name" (include "mosec.userVolumeName" (list $ .name)) | toJson }}
  {{- end }}
{{- end }}

{{/* A mount of the user replaces that of the chart at the same path, such as /dev/shm. */}}
{{- define "mosec.volumeMounts" -}}
{{- $names := dict }}
{{- range .volumes }}{{ $_ := set $names .name .name }}{{ end }}
{{- range .values.volumes }}{{ $_ := set $names .name (include "mosec.userVolumeName" (list $ .name)) }}{{ end }}
{{- $userPaths := list }}
{{- range .values.volumeMounts }}{{ $userPaths = append $userPaths (clean .mountPath) }}{{ end -}}
volumeMounts:
  {{- range .volumes }}
  {{- if and .mount (not (has .mount.mountPath $userPaths)) }}
  - {{ set (deepCopy .mount) "name" .name | toJson }}
  {{- end }}
  {{- end }}
  {{- range .values.volumeMounts }}
  {{- if not (hasKey $names .name) }}
  {{- fail (printf "%s mounts the unknown volume %q: set both volumes and volumeMounts" $.place .name) }}
  {{- end }}
  - {{ set (deepCopy .) "name" (get $names .name) | toJson }}
  {{- end }}
{{- end }}

{{/* The volumes of the chart on the disk of the host. Cluster Autoscaler keeps a host unless they are declared disposable. */}}
{{- define "mosec.localVolumes" }}
{{- $names := list }}
{{- range .volumes }}
  {{- if and (pick (.source | default dict) "emptyDir" "hostPath") (ne (dig "emptyDir" "medium" "" .source) "Memory") }}
    {{- $names = append $names .name }}
  {{- end }}
{{- end }}
{{- join "," $names }}
{{- end }}

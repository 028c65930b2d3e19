{{/* The name of this installation. An umbrella chart can have several in one release. */}}
{{- define "mosec.instance" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/*
The start of all names. It is the name of the instance, unless that is no valid name of a Service, or leaves too little room
for the suffixes of pods. A hash then keeps similar names apart.
*/}}
{{- define "mosec.name" -}}
{{- $instance := include "mosec.instance" . -}}
{{- if regexMatch "^[a-z][a-z0-9-]{0,35}$" $instance -}}
{{ $instance }}
{{- else -}}
mosec-{{ $instance | replace "." "-" | trunc 23 }}-{{ sha256sum $instance | trunc 6 }}
{{- end -}}
{{- end }}

{{/* Labels that select all pods of the release. */}}
{{- define "mosec.selector" -}}
app.kubernetes.io/name: mosec
app.kubernetes.io/instance: {{ include "mosec.instance" . | quote }}
{{- end }}

{{- define "mosec.labels" -}}
{{ include "mosec.selector" . }}
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Name, namespace and labels of an object. Takes the root and the suffix of the name. */}}
{{- define "mosec.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "mosec.name" $root) (last .) | quote }}
namespace: {{ quote $root.Release.Namespace }}
labels:
  {{- include "mosec.labels" $root | nindent 2 }}
{{- end }}

{{/* The members as 1=HOST:PORT,2=HOST:PORT. The search path of a pod adds the domain of the cluster. */}}
{{- define "mosec.members" -}}
{{- $service := print (include "mosec.name" .) "-control" -}}
{{- range $id := untilStep 1 (add1 .Values.controlPlane.members | int) 1 -}}
{{ if gt $id 1 }},{{ end }}{{ $id }}={{ $service }}-{{ $id }}.{{ $service }}.{{ $.Release.Namespace }}.svc:7400
{{- end -}}
{{- end }}

{{/* The members as HOST:PORT,HOST:PORT. */}}
{{- define "mosec.addresses" -}}
{{ regexReplaceAll "[0-9]=" (include "mosec.members" .) "" }}
{{- end }}

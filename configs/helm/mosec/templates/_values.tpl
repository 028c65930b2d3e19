{{/* Combines and checks values. */}}

{{/*
Takes two dicts, and changes the first by the second. Maps are merged, and null removes a key.
The values of all pods pass through it, because Helm removes only some nulls, and Kubernetes reads a limit of null as 0.
*/}}
{{- define "mosec.overlay" }}
{{- $target := first . }}
{{- range $key, $value := last . }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $target $key }}
  {{- else if kindIs "map" $value }}
    {{- $old := get $target $key }}
    {{- $merged := kindIs "map" $old | ternary $old dict }}
    {{- /* These have exactly one key, which is their type. */}}
    {{- if and $value (has $key (list "dataVolume" "valueFrom")) }}
      {{- $merged = pick $merged (keys $value | sortAlpha | first) }}
    {{- end }}
    {{- include "mosec.overlay" (list $merged $value) }}
    {{- $_ := set $target $key $merged }}
  {{- else }}
    {{- $_ := set $target $key $value }}
  {{- end }}
{{- end }}
{{- end }}

{{/* A value as text. `toString` would turn 20260131 from a file into 2.0260131e+07. */}}
{{- define "mosec.text" -}}
{{ if kindIs "string" . }}{{ . }}{{ else if not (kindIs "invalid" .) }}{{ toJson . }}{{ end }}
{{- end }}

{{/* A quantity, such as 250m or 1Gi, as a number. */}}
{{- define "mosec.amount" }}
{{- $units := dict "n" 1e-9 "u" 1e-6 "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 }}
{{- $units = merge $units (dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60) }}
{{- $unit := toString . | regexFind "[a-zA-Z]*$" }}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit) }}
{{- end }}

{{/* The `resources` of a pod. Users who set only a request or a limit can contradict the default of the other. */}}
{{- define "mosec.resources" }}
{{- $resources := .values.resources | default dict }}
{{- range $name, $limit := $resources.limits }}
  {{- $request := dig "requests" $name 0 $resources }}
  {{- if gt (include "mosec.amount" $request | float64) (include "mosec.amount" $limit | float64) }}
    {{- fail (printf "%s.resources requests %v of %s, but has a limit of %v: set both requests.%s and limits.%s" $.place $request $name $limit $name $name) }}
  {{- end }}
{{- end }}
{{- toJson $resources }}
{{- end }}

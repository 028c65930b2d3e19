{{/* Derives the values of a pool of agents. Each part changes the dict of values that it takes. */}}

{{/*
Also takes the values of `agent` or of a pool, and adds them. GPUs in `resources` become `gpus`, so that a pool
can override either form with the other.
*/}}
{{- define "mosec.addAgentValues" }}
{{- $values := first . }}
{{- $added := last . }}
{{- include "mosec.overlay" . }}
{{- $resource := $values.gpuResource | default "nvidia.com/gpu" }}
{{- $_ := set $values "gpuResource" $resource }}
{{- range $kind := list "requests" "limits" }}
  {{- $amounts := get ($added.resources | default dict) $kind | default dict }}
  {{- if and (hasKey $amounts $resource) (not $added.gpus) }}
    {{- $count := get $amounts $resource | default 0 | include "mosec.amount" | float64 }}
    {{- if ne $count (floor $count) }}
      {{- fail (printf "resources.%s of agents has %v of %s: set a whole number" $kind $count $resource) }}
    {{- end }}
    {{- $_ := set $values "gpus" (int $count) }}
  {{- end }}
  {{- $_ := unset (dig "resources" $kind dict $values) $resource }}
{{- end }}
{{- end }}

{{/* Adds the limit and the tolerations for GPUs, and sets `hasGpus`. */}}
{{- define "mosec.requestGpus" }}
{{- $names := list }}
{{- if .gpus }}
  {{- include "mosec.overlay" (list . (dict "resources" (dict "limits" (dict .gpuResource .gpus)))) }}
{{- end }}
{{- range $name, $amount := dig "resources" "limits" dict . }}
  {{- /* Such as nvidia.com/mig-1g.10gb or amd.com/gpu. Hosts with parts of GPUs have the taint for whole ones. */}}
  {{- if and (or (eq $name $.gpuResource) (regexMatch `^nvidia\.com/|gpu` $name)) (ne (toString $amount) "0") }}
    {{- $names = concat $names (list $.gpuResource $name) }}
  {{- end }}
{{- end }}
{{- range uniq $names }}
  {{- $_ := set $ "tolerations" (append ($.tolerations | default list) (dict "key" . "operator" "Exists" "effect" "NoSchedule")) }}
{{- end }}
{{- $_ := set . "hasGpus" (not (empty $names)) }}
{{- end }}

{{/* Also takes the place of the values for errors. Sets the default of `maxUnavailable`. */}}
{{- define "mosec.limitUpdates" }}
{{- $values := first . }}
{{- $cannotAdd := toString $values.maxSurge | regexMatch "^0+%?$" }}
{{- if not (hasKey $values "maxUnavailable") }}
  {{- $_ := set $values "maxUnavailable" (or $values.hasGpus $cannotAdd | ternary 1 0) }}
{{- else if and $cannotAdd (toString $values.maxUnavailable | regexMatch "^0+%?$") }}
  {{- fail (printf "%s.maxSurge and maxUnavailable are both 0, so no pod could be replaced: raise one of them" (last .)) }}
{{- end }}
{{- end }}

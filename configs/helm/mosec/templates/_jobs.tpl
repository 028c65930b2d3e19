{{/* The values for jobs. The defaults are here, because `--reuse-values` ignores new ones in values.yaml. */}}
{{- define "mosec.jobValues" }}
{{- $values := dict "storeSecretKey" "url" "finishSeconds" 3600 }}
{{- include "mosec.overlay" (list $values (.Values.jobs | default dict)) }}
{{- toJson $values }}
{{- end }}

{{/* The variables of gateways. */}}
{{- define "mosec.jobEnv" }}
{{- $jobs := include "mosec.jobValues" . | fromJson }}
{{- $variables := dict }}
{{- with $jobs.storeSecret }}
  {{- $_ := set $variables "MOSEC_JOB_STORE" (dict "valueFrom" (dict "secretKeyRef" (dict "name" . "key" $jobs.storeSecretKey))) }}
  {{- $_ := set $variables "MOSEC_JOB_DRAIN" (printf "%ds" (int $jobs.finishSeconds)) }}
{{- end }}
{{- with $jobs.webhooks }}
  {{- $_ := set $variables "MOSEC_WEBHOOKS" (join "," .) }}
{{- end }}
{{- with $jobs.webhookSecret }}
  {{- $_ := set $variables "MOSEC_WEBHOOK_SECRET" (dict "valueFrom" (dict "secretKeyRef" (dict "name" . "key" "secret"))) }}
{{- end }}
{{- toJson $variables }}
{{- end }}

{{/* The seconds that a stopping pod needs for jobs. In the last ten, a gateway returns the unfinished ones to the queue. */}}
{{- define "mosec.jobSeconds" }}
{{- $jobs := include "mosec.jobValues" . | fromJson }}
{{- if $jobs.storeSecret }}{{ add $jobs.finishSeconds 10 }}{{ else }}0{{ end }}
{{- end }}

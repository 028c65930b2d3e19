{{/* The values of the console. The defaults are here, because `--reuse-values` ignores new ones in values.yaml. */}}
{{- define "mosec.consoleValues" }}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "64Mi") "limits" (dict "memory" "1Gi") }}
{{- $values := dict "enabled" true "role" "viewer" "resources" $resources }}
{{- include "mosec.overlay" (list $values (.Values.console | default dict)) }}
{{- toYaml $values }}
{{- end }}

{{- define "mosec.consoleLinkCommand" -}}
kubectl -n {{ .Release.Namespace }} exec deploy/{{ include "mosec.name" . }}-admin -c console -- mosectl console --print-link 127.0.0.1:7480
{{- end }}

{{/* A container of the admin pod. It has no probes, so that the pod is also ready with an image of an earlier release. */}}
{{- define "mosec.consoleContainer" -}}
name: console
{{ include "mosec.container" . }}
command:
  - sh
  - -c
  - |
    trap exit TERM
    if ! mosectl console --help >/dev/null 2>&1; then
      echo "this image has no console: set image.tag to a newer one"
      {{ include "mosec.idle" . }}
    fi
    until [ -e "$MOSEC_IDENTITY/cert.pem" ]; do sleep 1; done
    exec mosectl console "$@"
  - sh
args:
  - --listen=0.0.0.0:7480
  - --renew
  - --link-command={{ include "mosec.consoleLinkCommand" .root }}
  {{- with .values.gatewayUrl }}
  - {{ print "--gateway=" . | quote }}
  {{- end }}
env:
  - {name: MOSEC_CONTROL_PLANE, value: {{ include "mosec.addresses" .root | quote }}}
  - {name: MOSEC_IDENTITY, value: /etc/console/identity}
  - {name: MOSEC_CONSOLE_TOKEN_FILE, value: /etc/console/token}
  - {name: NVIDIA_VISIBLE_DEVICES, value: void}
ports:
  - {name: console, containerPort: 7480}
resources: {{ include "mosec.resources" . }}
volumeMounts:
  - {name: console, mountPath: /etc/console}
{{- end }}

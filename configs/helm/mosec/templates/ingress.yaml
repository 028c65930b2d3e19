{{- /* ingress-nginx would reject bodies above 1 MiB and end requests after 60 s. The gateways have their own limits. */}}
{{- define "mosec.ingressAnnotations" -}}
nginx.ingress.kubernetes.io/proxy-body-size: "0"
nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
nginx.ingress.kubernetes.io/proxy-buffering: "off"
nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"
{{- end }}

{{- /* After `helm upgrade --reuse-values` from 0.2.0, these values have no defaults. */}}
{{- $values := .Values.ingress | default dict }}
{{- if $values.enabled }}
{{- $annotations := include "mosec.ingressAnnotations" . | fromYaml }}
{{- include "mosec.overlay" (list $annotations $values.annotations) }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "mosec.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson $annotations }}
spec:
  {{- with $values.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $values.tls }}
  tls: {{ toJson . }}
  {{- end }}
  rules:
    {{- range $values.hosts | default (list dict) }}
    - http:
        paths:
          {{- range .paths | default (list dict) }}
          - path: {{ .path | default "/" | quote }}
            pathType: {{ .pathType | default "Prefix" }}
            backend:
              service: {name: {{ include "mosec.name" $ | quote }}, port: {name: http}}
          {{- end }}
      {{- with .host }}
      host: {{ quote . }}
      {{- end }}
    {{- end }}
{{- end }}

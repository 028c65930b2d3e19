{{- define "mosec.gatewayVolumes" -}}
- {name: data, mount: {mountPath: /var/lib/mosec}, source: {emptyDir: {}}}
- {name: identity, mount: {mountPath: /etc/mosec}, source: {emptyDir: {medium: Memory}}}
{{- end }}

{{- $values := dict }}
{{- include "mosec.overlay" (list $values .Values.gateway) }}
{{- $selector := include "mosec.selector" . | fromYaml | merge (dict "app.kubernetes.io/component" "gateway") }}
{{- $volumes := include "mosec.gatewayVolumes" . | fromYamlArray }}
{{- $pod := dict "root" . "place" "gateway" "values" $values "volumes" $volumes "selector" $selector "suffix" "-gateway" }}
apiVersion: v1
kind: Service
metadata:
  {{- include "mosec.metadata" (list . "") | nindent 2 }}
  {{- with $values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $values.service.type }}
  selector: {{ toJson $selector }}
  ports:
    - {name: http, port: {{ $values.service.port }}, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "mosec.metadata" (list . "-gateway") | nindent 2 }}
spec:
  {{- if not (kindIs "invalid" $values.replicas) }}
  replicas: {{ int $values.replicas }}
  {{- end }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      {{- include "mosec.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "mosec.pod" $pod | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $values.delaySeconds (max $values.finishSeconds (include "mosec.jobSeconds" $)) }}
      containers:
        - name: gateway
          {{- include "mosec.container" $pod | nindent 10 }}
          command: [mosec-gateway]
          {{- with $values.args }}
          args: {{ toJson . }}
          {{- end }}
          env:
            {{- $variables := include "mosec.joinEnv" (list . "gateway") | fromYaml }}
            {{- $variables = include "mosec.jobEnv" . | fromJson | merge $variables }}
            {{- $_ := set $variables "MOSEC_STOP_DELAY" (printf "%ds" (int $values.delaySeconds)) }}
            {{- include "mosec.envWithoutGpus" (list $variables $values.env) | trim | nindent 12 }}
          ports:
            - {name: http, containerPort: 8000}
            - {name: admin, containerPort: 9400}
          {{- include "mosec.probes" . | nindent 10 }}
          resources: {{ include "mosec.resources" $pod }}
          {{- include "mosec.volumeMounts" $pod | nindent 10 }}
      {{- include "mosec.volumes" $pod | nindent 6 }}
---
{{ include "mosec.budget" $pod }}

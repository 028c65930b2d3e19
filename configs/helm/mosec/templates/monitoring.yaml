{{- $values := dict }}
{{- include "mosec.overlay" (list $values .Values.monitoring) }}
{{- $name := include "mosec.name" . }}
{{- $labels := include "mosec.labels" . | fromYaml }}

{{- /* Takes the root, a value that is true, false or auto, and the kind of resource that auto looks for. */}}
{{- define "mosec.isEnabled" }}
{{- $isKnown := (first .).Capabilities.APIVersions.Has (print "monitoring.coreos.com/v1/" (last .)) }}
{{- if eq (toString (index . 1)) "true" ($isKnown | ternary "auto" "true") }}yes{{ end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  {{- include "mosec.metadata" (list . "-metrics") | nindent 2 }}
    app.kubernetes.io/component: metrics
    # Argo CD may overwrite app.kubernetes.io/instance, so the ServiceMonitor selects this label.
    mosec-metrics: {{ quote $name }}
spec:
  clusterIP: None
  # Alerts need the metrics of unhealthy processes too.
  publishNotReadyAddresses: true
  selector:
    {{- include "mosec.selector" . | nindent 4 }}
  ports:
    - {name: admin, port: 9400, targetPort: admin}

{{- if include "mosec.isEnabled" (list . $values.serviceMonitor "ServiceMonitor") }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (dict) ($values.labels | default dict) $labels | toJson }}
spec:
  selector:
    matchLabels: {mosec-metrics: {{ quote $name }}}
  endpoints:
    - port: admin
      {{- with $values.interval }}
      interval: {{ . }}
      {{- end }}
      # Dashboards and rules need these two labels. Each process has the name of its pod.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: job
          replacement: mosec-$1
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}

{{- if include "mosec.isEnabled" (list . $values.rules "PrometheusRule") }}
{{- range $path, $_ := .Files.Glob "files/rules/*.yml" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-{{ base $path | trimSuffix ".yml" }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ merge (dict) ($values.labels | default dict) $labels | toJson }}
spec:
  {{- $.Files.Get $path | nindent 2 }}
{{- end }}
{{- end }}

{{- if $values.dashboards }}
{{- /* One for each, because `kubectl apply` copies an object to an annotation of at most 256 KiB. */}}
{{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard-{{ base $path | trimSuffix ".json" }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ merge (dict) ($values.dashboardLabels | default dict) $labels | toJson }}
data:
  mosec-{{ base $path }}: {{ $.Files.Get $path | quote }}
{{- end }}
{{- end }}

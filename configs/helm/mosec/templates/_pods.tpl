{{/*
Parts that the pods have in common. Most take a dict with `root`, the `values` of a component, their `place` for errors,
the `volumes` of the chart, and the `selector` of its pods.
*/}}

{{- define "mosec.podMetadata" -}}
labels:
  {{- merge (dict) .selector (.values.podLabels | default dict) | toYaml | nindent 2 }}
{{- $defaults := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" (include "mosec.localVolumes" .) }}
annotations:
  {{- merge (dict) (.annotations | default dict) (.values.podAnnotations | default dict) $defaults | toYaml | nindent 2 }}
{{- end }}

{{- define "mosec.pod" -}}
automountServiceAccountToken: false
{{- /* The variables of a Service named `mosec` would look like settings. */}}
enableServiceLinks: false
{{- $context := dict }}
{{- include "mosec.overlay" (list $context .root.Values.podSecurityContext) }}
securityContext: {{ toJson $context }}
{{- with .root.Values.image.pullSecrets | default list | compact | uniq }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick .values "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" "serviceAccountName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
topologySpreadConstraints:
  {{- if hasKey .values "topologySpreadConstraints" }}
  {{- toYaml .values.topologySpreadConstraints | nindent 2 }}
  {{- else }}
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{ toJson .selector }}
  {{- end }}
{{- end }}

{{/* The image and the privileges of each container. */}}
{{- define "mosec.container" -}}
{{- $image := .root.Values.image }}
{{- $tag := coalesce (include "mosec.text" .values.imageTag) (include "mosec.text" $image.tag) .root.Chart.AppVersion }}
{{- /* This project does not own `mosec` on Docker Hub, and the image gets the keys. */}}
{{- $isForeign := regexMatch `^(([a-z0-9-]+\.)?docker\.io/)?mosec/` $image.repository -}}
image: {{ print $image.repository ":" $tag | quote }}
imagePullPolicy: {{ $image.pullPolicy | default ($isForeign | ternary "Never" "IfNotPresent") }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Entries of `env`. Takes the variables of the chart and those of the user, which take precedence. */}}
{{- define "mosec.env" -}}
{{- $variables := first . -}}
{{- range $name, $value := last . }}{{ $_ := set $variables $name $value }}{{ end -}}
{{- /* Kubernetes expands $(NAME) only if NAME comes earlier, so values with references are last. */}}
{{- range $hasReference := list false true }}
{{- range $name, $value := $variables }}
{{- if eq $hasReference (toString $value | contains "$(") }}
- name: {{ quote $name }}
  {{- if kindIs "map" $value }}
  valueFrom: {{ toJson $value.valueFrom }}
  {{- else }}
  value: {{ include "mosec.text" $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Like `mosec.env`, for a container without GPUs. CUDA images ask for all GPUs of the host, also those of other pods. */}}
{{- define "mosec.envWithoutGpus" -}}
{{- include "mosec.env" (list (set (first .) "NVIDIA_VISIBLE_DEVICES" "void") (last .)) }}
{{- end }}

{{/*
Variables with which a gateway or an agent joins. Takes the root and the role. The token is no volume, because the
kubelet would wait for a missing Secret before it pulls the image, and with pauses of up to two minutes.
*/}}
{{- define "mosec.joinEnv" -}}
MOSEC_CONTROL_PLANE: {{ include "mosec.addresses" (first .) }}
MOSEC_NAME: {valueFrom: {fieldRef: {fieldPath: metadata.name}}}
MOSEC_JOIN_TOKEN: {valueFrom: {secretKeyRef: {name: {{ include "mosec.name" (first .) }}-tokens, key: {{ last . }}}}}
MOSEC_IDENTITY: /etc/mosec/identity
MOSEC_DATA_DIR: /var/lib/mosec/data
MOSEC_ADMIN: 0.0.0.0:9400
{{- end }}

{{/* A restart does not help a process that is only unhealthy, such as a member without a majority. */}}
{{- define "mosec.probes" -}}
startupProbe:
  httpGet: {path: /metrics, port: admin}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 300
readinessProbe:
  httpGet: {path: /healthz, port: admin}
  periodSeconds: 3
  timeoutSeconds: 5
livenessProbe:
  httpGet: {path: /metrics, port: admin}
  periodSeconds: 20
  timeoutSeconds: 10
{{- end }}

{{/* A command for sh that only waits. As process 1, `sleep` would ignore SIGTERM. */}}
{{- define "mosec.idle" -}}
trap exit TERM; while :; do sleep 86400 & wait; done
{{- end }}

{{/* A budget that lets one pod stop at a time. Also takes the `suffix` of its name. */}}
{{- define "mosec.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "mosec.metadata" (list .root .suffix) | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ toJson .selector }}
{{- end }}

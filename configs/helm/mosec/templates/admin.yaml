{{- define "mosec.adminVolumes" -}}
- {name: identity, mount: {mountPath: /etc/mosec}, source: {emptyDir: {medium: Memory}}}
- {name: work, mount: {mountPath: /work}, source: {emptyDir: {}}}
- {name: tmp, mount: {mountPath: /tmp}, source: {emptyDir: {}}}
- {name: keys, source: {emptyDir: {medium: Memory}}}
- {name: console, source: {emptyDir: {medium: Memory}}}
- {name: script, source: {configMap: {name: {{ include "mosec.name" . }}-admin}}}
- name: account
  source:
    projected:
      sources:
        - serviceAccountToken: {path: token}
        - configMap: {name: kube-root-ca.crt}
{{- end }}

{{- /* docs/adr/0055 explains why this is no Job. */}}
{{- $name := include "mosec.name" . }}
{{- $values := dict }}
{{- include "mosec.overlay" (list $values .Values.admin) }}
{{- $console := include "mosec.consoleValues" . | fromYaml }}
{{- $script := .Files.Get "files/keep_secrets.py" }}
{{- $selector := include "mosec.selector" . | fromYaml | merge (dict "app.kubernetes.io/component" "admin") }}
{{- $volumes := include "mosec.adminVolumes" . | fromYamlArray }}
{{- $pod := dict "root" . "place" "admin" "values" $values "volumes" $volumes "selector" $selector "annotations" (dict "checksum/script" (sha256sum $script)) }}
{{- $env := dict "MOSEC_CONTROL_PLANE" (include "mosec.addresses" .) "MOSEC_IDENTITY" "/etc/mosec/identity" "HOME" "/tmp" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "mosec.metadata" (list . "-admin") | nindent 2 }}
  {{- with $values.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "mosec.metadata" (list . "-admin") | nindent 2 }}
rules:
  # Kubernetes cannot limit `create` to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ $name }}-keys]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: [{{ $name }}-tokens]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "mosec.metadata" (list . "-admin") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-admin}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-admin, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "mosec.metadata" (list . "-admin") | nindent 2 }}
data:
  keep_secrets.py: |
    {{- $script | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "mosec.metadata" (list . "-admin") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      {{- $_ := set $pod.annotations "kubectl.kubernetes.io/default-container" "mosectl" }}
      {{- with $values.serviceAccountAnnotations }}
      {{- /* Only a new pod gets the role of its account, and only `mosectl` needs it. */}}
      {{- $_ := set $pod.annotations "checksum/account" (toJson . | sha256sum) }}
      {{- $_ := set $pod.annotations "eks.amazonaws.com/skip-containers" "secrets,console" }}
      {{- end }}
      {{- include "mosec.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "mosec.pod" $pod | nindent 6 }}
      serviceAccountName: {{ $name }}-admin
      containers:
        # `mosectl deploy` runs the scripts of users, so this container has neither the keys nor access to Kubernetes.
        - name: mosectl
          {{- include "mosec.container" $pod | nindent 10 }}
          command: [sh, -c, {{ include "mosec.idle" . | quote }}]
          workingDir: /work
          env:
            {{- include "mosec.envWithoutGpus" (list (deepCopy $env) $values.env) | trim | nindent 12 }}
          startupProbe:
            exec: {command: [test, -e, /etc/mosec/identity/cert.pem]}
            periodSeconds: 1
            failureThreshold: 600
          resources: {{ include "mosec.resources" $pod }}
          {{- include "mosec.volumeMounts" $pod | nindent 10 }}
        - name: secrets
          {{- include "mosec.container" $pod | nindent 10 }}
          command: [python3, -u, /opt/chart/keep_secrets.py, {{ quote $name }}, {{ quote .Release.Namespace }}]
          {{- if $console.enabled }}
          args: [{{ $console.role }}]
          {{- end }}
          env:
            {{- include "mosec.envWithoutGpus" (list $env dict) | trim | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: identity, mountPath: /etc/mosec}
            - {name: console, mountPath: /etc/console}
            - {name: keys, mountPath: /tmp}
            - {name: script, mountPath: /opt/chart, readOnly: true}
            - {name: account, mountPath: /run/account, readOnly: true}
        {{- if $console.enabled }}
        - {{ include "mosec.consoleContainer" (dict "root" . "place" "console" "values" $console) | indent 10 | trim }}
        {{- end }}
      {{- include "mosec.volumes" $pod | nindent 6 }}
{{- if $console.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mosec.metadata" (list . "-console") | nindent 2 }}
spec:
  selector: {{ toJson $selector }}
  ports:
    - {name: http, port: 7480, targetPort: console}
{{- end }}

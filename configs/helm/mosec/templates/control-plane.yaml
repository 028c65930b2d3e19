{{- define "mosec.memberVolumes" -}}
- {name: data, mount: {mountPath: /var/lib/mosec}}
- name: keys
  mount: {mountPath: /run/keys, readOnly: true}
  source: {secret: {secretName: {{ include "mosec.name" . }}-keys, defaultMode: 288}} # 0440
- {name: identity, mount: {mountPath: /etc/mosec}, source: {emptyDir: {medium: Memory}}}
- {name: tmp, mount: {mountPath: /tmp}, source: {emptyDir: {}}}
{{- end }}

{{- $name := include "mosec.name" . }}
{{- $values := dict }}
{{- include "mosec.overlay" (list $values .Values.controlPlane) }}
{{- /*
Another number of members would not change the membership in the log, and could cost the majority. Helm stops here. For tools
that only render the chart, the number is part of the selector, which Kubernetes does not let them change.
*/}}
{{- $members := toString $values.members }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (print $name "-control") | dig "spec" "selector" "matchLabels" "mosec-members" $members }}
{{- if ne $installed $members }}
{{- fail (printf "controlPlane.members cannot change from %s to %s: keep %s, or install another release" $installed $members $installed) }}
{{- end }}
{{- $selector := include "mosec.selector" . | fromYaml | merge (dict "app.kubernetes.io/component" "control-plane") }}
{{- $volumes := include "mosec.memberVolumes" . | fromYamlArray }}
{{- $pod := dict "root" . "place" "controlPlane" "values" $values "volumes" $volumes "selector" (merge (dict "mosec-members" $members) $selector) "suffix" "-control" }}

{{- define "mosec.memberEnv" -}}
MOSEC_CLUSTER_ID: {{ include "mosec.name" . | quote }}
MOSEC_INITIAL_MEMBERS: {{ include "mosec.members" . }}
MOSEC_MEMBER_ID: {valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
MOSEC_NAME: {valueFrom: {fieldRef: {fieldPath: metadata.name}}}
MOSEC_DATA_DIR: /var/lib/mosec/data
MOSEC_IDENTITY: /etc/mosec/identity
MOSEC_CA_DIR: /etc/mosec/ca
MOSEC_SECRETS_KEY: /run/keys/secrets.key
MOSEC_ADMIN: 0.0.0.0:9400
{{- end }}
apiVersion: v1
kind: Service
metadata:
  {{- include "mosec.metadata" (list . "-control") | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{ toJson $selector }}
  ports:
    - {name: control, port: 7400, appProtocol: tcp}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "mosec.metadata" (list . "-control") | nindent 2 }}
spec:
  serviceName: {{ $name }}-control
  replicas: {{ $members }}
  ordinals: {start: 1}
  # No member is ready without a majority. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 3
  selector:
    matchLabels: {{ toJson $pod.selector }}
  template:
    metadata:
      {{- include "mosec.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "mosec.pod" $pod | nindent 6 }}
      initContainers:
        # `mosectl ca rotate` needs a copy that members can write to.
        - name: copy-ca
          {{- include "mosec.container" $pod | nindent 10 }}
          command: [sh, -c, "umask 077 && mkdir -p /etc/mosec/ca && cat /run/keys/ca.pem >/etc/mosec/ca/ca.pem && cat /run/keys/ca-key.pem >/etc/mosec/ca/ca-key.pem"]
          env: [{name: NVIDIA_VISIBLE_DEVICES, value: void}]
          resources: {{ include "mosec.resources" $pod }}
          volumeMounts:
            - {name: keys, mountPath: /run/keys, readOnly: true}
            - {name: identity, mountPath: /etc/mosec}
      containers:
        - name: member
          {{- include "mosec.container" $pod | nindent 10 }}
          {{- if $values.paused }}
          command:
            - sh
            - -ec
            - |
              mosectl ca issue --dir "$MOSEC_CA_DIR" --role control-plane --name "$MOSEC_NAME" --out "$MOSEC_IDENTITY"
              {{ include "mosec.idle" . }}
          startupProbe:
            exec: {command: [test, -e, /etc/mosec/identity/cert.pem]}
            periodSeconds: 1
            failureThreshold: 60
          {{- else }}
          command: [mosec-control-plane]
          {{- with $values.args }}
          args: {{ toJson . }}
          {{- end }}
          {{- include "mosec.probes" . | nindent 10 }}
          {{- end }}
          env:
            {{- include "mosec.envWithoutGpus" (list (include "mosec.memberEnv" . | fromYaml) $values.env) | trim | nindent 12 }}
          ports:
            - {name: control, containerPort: 7400}
            - {name: admin, containerPort: 9400}
          resources: {{ include "mosec.resources" $pod }}
          {{- include "mosec.volumeMounts" $pod | nindent 10 }}
      {{- include "mosec.volumes" $pod | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $values.storage.size }}}
---
{{ include "mosec.budget" $pod }}

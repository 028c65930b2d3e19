{{- define "mosec.agentEnv" -}}
{{ include "mosec.joinEnv" (list .root "agent") }}
POD_IP: {valueFrom: {fieldRef: {fieldPath: status.podIP}}}
MOSEC_ADVERTISE: $(POD_IP):7443
MOSEC_LEAVE_ON_STOP: {{ int .values.leaveSeconds }}s
MOSEC_ARENA_MIB: {{ int .values.arenaMiB }}
MOSEC_ISOLATION: auto
# All pipelines share /tmp, for code that names it. Their own temporary directories are in /scratch.
MOSEC_WORKER_WRITE: /tmp
TMPDIR: /scratch
HOME: /var/lib/mosec
# Keeps the files with secrets of workers in memory.
RUNTIME_DIRECTORY: /run/mosec
{{- if not .values.hasGpus }}
# CUDA images ask for all GPUs of the host, also those of other pods.
NVIDIA_VISIBLE_DEVICES: void
{{- end }}
{{- end }}

{{- define "mosec.agentVolumes" -}}
- {name: data, mount: {mountPath: /var/lib/mosec}, source: {{ .dataVolume | default (dict "emptyDir" dict) | toJson }}}
- {name: identity, mount: {mountPath: /etc/mosec}, source: {emptyDir: {medium: Memory}}}
- {name: run, mount: {mountPath: /run/mosec}, source: {emptyDir: {medium: Memory}}}
- {name: shm, mount: {mountPath: /dev/shm}, source: {emptyDir: {medium: Memory, sizeLimit: {{ int .shmMiB }}Mi}}}
- {name: tmp, mount: {mountPath: /tmp}, source: {emptyDir: {}}}
- {name: scratch, mount: {mountPath: /scratch}, source: {emptyDir: {}}}
{{- end }}

{{- $pools := dict "default" dict }}
{{- range $pool, $overrides := .Values.pools }}
{{- if kindIs "map" $overrides }}{{ $_ := set $pools $pool $overrides }}{{ end }}
{{- end }}

{{- range $pool, $overrides := $pools }}
{{- $place := eq $pool "default" | ternary "agent" (print "pools." $pool) }}
{{- $values := dict }}
{{- include "mosec.addAgentValues" (list $values $.Values.agent) }}
{{- include "mosec.addAgentValues" (list $values $overrides) }}
{{- include "mosec.requestGpus" $values }}
{{- include "mosec.limitUpdates" (list $values $place) }}
{{- if lt (mul $values.shmMiB 4) (mul $values.arenaMiB 5) }}
{{- fail (printf "shmMiB of the agents in the pool %s is %d: raise it to 1.25 times arenaMiB, which is %d" $pool (int $values.shmMiB) (int $values.arenaMiB)) }}
{{- end }}
{{- $suffix := eq $pool "default" | ternary "-agent" (print "-agent-" $pool) }}
{{- $selector := include "mosec.selector" $ | fromYaml | merge (dict "app.kubernetes.io/component" "agent" "mosec-pool" $pool) }}
{{- $volumes := include "mosec.agentVolumes" $values | fromYamlArray }}
{{- $pod := dict "root" $ "place" $place "values" $values "volumes" $volumes "selector" $selector "suffix" $suffix }}
{{- $grace := add $values.delaySeconds $values.leaveSeconds (max $values.finishSeconds (include "mosec.jobSeconds" $)) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "mosec.metadata" (list $ $suffix) | nindent 2 }}
spec:
  {{- if not (kindIs "invalid" $values.replicas) }}
  replicas: {{ int $values.replicas }}
  {{- end }}
  strategy:
    rollingUpdate: {{ pick $values "maxSurge" "maxUnavailable" | toJson }}
  # A new pod may have to wait for the GPUs of an old one.
  progressDeadlineSeconds: {{ add $grace 600 }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      {{- include "mosec.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "mosec.pod" $pod | nindent 6 }}
      terminationGracePeriodSeconds: {{ $grace }}
      # Process 1 of the pod then reaps the orphans of workers.
      shareProcessNamespace: true
      containers:
        - name: agent
          {{- include "mosec.container" $pod | nindent 10 }}
          {{- if $values.hasGpus }}
          # GKE mounts the driver without telling the linker. An entry in `env` would replace the paths of the image.
          command:
            - sh
            - -c
            - |
              if [ -d /usr/local/nvidia/lib64 ]; then
                export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/usr/local/nvidia/lib64"
                export LIBRARY_PATH="${LIBRARY_PATH:+$LIBRARY_PATH:}/usr/local/nvidia/lib64"
                export PATH="$PATH:/usr/local/nvidia/bin"
              fi
              exec "$0" "$@"
            - mosec-node-agent
          {{- else }}
          command: [mosec-node-agent]
          {{- end }}
          args:
            {{- range $key, $value := merge (dict) ($values.labels | default dict) (dict "pool" $pool) }}
            - {{ print "--label=" $key "=" $value | quote }}
            {{- end }}
            {{- range $values.args }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "mosec.env" (list (include "mosec.agentEnv" $pod | fromYaml) $values.env) | trim | nindent 12 }}
          ports:
            - {name: link, containerPort: 7443, protocol: UDP}
            - {name: large-frames, containerPort: 7443, protocol: TCP}
            - {name: admin, containerPort: 9400}
          {{- with $values.delaySeconds }}
          lifecycle:
            preStop: {sleep: {seconds: {{ int . }}}}
          {{- end }}
          {{- include "mosec.probes" $ | nindent 10 }}
          resources: {{ include "mosec.resources" $pod }}
          {{- include "mosec.volumeMounts" $pod | nindent 10 }}
      {{- include "mosec.volumes" $pod | nindent 6 }}
---
{{ include "mosec.budget" $pod }}
{{- end }}

# docs/guides/install-kubernetes.md shows how to use these values.

# Replaces the name of the release in names and labels, for example in an umbrella chart. Another name is another cluster.
fullnameOverride: ""

# All pods run this image: the target `agent` of the Dockerfile. It is not published, so build it first.
image:
  repository: mosec/agent
  # Defaults to the version of the chart. May end with a digest, as in 0.5.0@sha256:...
  tag: ""
  # Defaults to IfNotPresent, and to Never for the repository above, because this project does not own that name in a registry.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# For all pods. On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# `controlPlane`, `gateway`, `agent` and `admin` also accept these keys:
#   env          variables, as NAME: VALUE or NAME: {valueFrom: ...}
#   args         flags of the daemon (not for `admin`)
#   podLabels, podAnnotations
#   volumes, volumeMounts, nodeSelector, tolerations, affinity, topologySpreadConstraints, priorityClassName,
#   runtimeClassName, serviceAccountName (not for `admin`), as in a pod

controlPlane:
  # 1, 3 or 5. The number and `storage` cannot change after the installation.
  members: 3
  storage:
    # Each member stores the code and the uploaded weights of the last ten revisions of each pipeline.
    size: 10Gi
    # Defaults to the default class of the cluster.
    className: ""
  # Replaces image.tag for the members, so that they can be upgraded first.
  imageTag: ""
  # Runs the pods without members, so that you can restore a backup to their volumes.
  paused: false
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 1Gi}

gateway:
  # With null, an autoscaler can set the number.
  replicas: 2
  service:
    type: ClusterIP
    port: 80
    annotations: {}
  # Time for which a stopping gateway still serves, until all proxies have dropped its address and clients have reconnected.
  delaySeconds: 10
  # Maximum time for its remaining requests after that.
  finishSeconds: 300
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}

# For routes with `jobs`. See docs/guides/jobs.md.
jobs:
  # Name of a Secret with the URL of a PostgreSQL database, and the key of the URL. Only gateways get it.
  # Without it, they reject jobs, because the disk of a pod would lose them.
  storeSecret: ""
  storeSecretKey: url
  # Starts of the URLs that clients may name as webhooks, such as [https://app.example.com/hooks/].
  webhooks: []
  # Name of a Secret whose key `secret` signs the calls of webhooks. Only gateways get it.
  webhookSecret: ""
  # With a store, the time for which stopping gateways and agents continue their jobs. Longer jobs start again.
  finishSeconds: 3600

# An Ingress for the gateways.
ingress:
  enabled: false
  # Defaults to the default class of the cluster.
  className: ""
  # They override those with which the chart lifts the limits of ingress-nginx for bodies and time.
  annotations: {}
  # Such as [{host: models.example.com, paths: [{path: /v1, pathType: Prefix}]}]. Defaults to all hosts and all paths.
  hosts: []
  # Such as [{secretName: models-tls, hosts: [models.example.com]}].
  tls: []

agent:
  # With null, an autoscaler can set the number.
  replicas: 2
  # GPUs of each agent. A limit in `resources` works too. With GPUs, the pods tolerate a taint with the name of the resource.
  gpus: 0
  gpuResource: nvidia.com/gpu
  # Labels of the nodes, for `node_selector` of a stage. Each node also has the label `pool`.
  labels: {}
  # Time before a stopping agent moves its replicas. The replacement of an evicted pod can join meanwhile, and take them.
  delaySeconds: 10
  # Maximum time for which it then serves until its replicas are ready elsewhere. It must cover the start of a
  # new pod and of your slowest model.
  leaveSeconds: 300
  # Maximum time for its remaining requests after that.
  finishSeconds: 300
  # Pods that an update adds before it stops others, and pods that it may stop before new ones are ready.
  # maxUnavailable defaults to 0. It is 1 if maxSurge is 0, and with GPUs, because a new pod may need those of an old one.
  # Set it to 0 if GPUs are free, or if your cluster adds hosts by itself.
  maxSurge: 1
  maxUnavailable: null
  # Shared memory for payloads, and the size of /dev/shm for the libraries of workers. Only used memory counts.
  arenaMiB: 1024
  shmMiB: 2048
  # Volume for code, Python environments, model files and caches, such as {ephemeral: ...}. Defaults to an emptyDir.
  # Two pods cannot share it.
  dataVolume: {}
  # The agent offers its limits to replicas. Without limits, it offers all of its host.
  resources:
    requests: {cpu: 250m, memory: 1Gi}

# Further groups of agents by name. Each has the values of `agent`, except for those that it sets. Maps are merged,
# and null removes a key:
#   pools:
#     a100: {replicas: 4, gpus: 1, nodeSelector: {accelerator: a100}}
pools: {}

# The pod that creates keys and tokens, and in which you can run mosectl.
admin:
  # Gives mosectl a role of your cloud for `model_files` in S3, such as {eks.amazonaws.com/role-arn: ARN}.
  serviceAccountAnnotations: {}
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 1Gi}

# Shows the cluster in a browser. It is a container of the admin pod, with its own Service. See docs/guides/console.md.
console:
  enabled: true
  # viewer, deployer or admin. Everyone who has the link acts with this role.
  role: viewer
  # URL at which browsers reach the gateways, for links to the playground, such as https://models.example.com.
  gatewayUrl: ""
  # Defaults to requests of 10m and 64Mi, and a limit of 1Gi.
  resources: {}

monitoring:
  # true, false, or auto: only if the cluster has the resource types of the Prometheus Operator.
  serviceMonitor: auto
  rules: auto
  # Labels by which your Prometheus selects both, such as {release: prometheus}.
  labels: {}
  interval: 15s
  # ConfigMaps for the sidecar of Grafana's chart, and the labels by which it selects them.
  dashboards: true
  dashboardLabels: {grafana_dashboard: "1"}

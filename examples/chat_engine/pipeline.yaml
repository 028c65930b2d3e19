# Runs the model of llama.py on a cluster: `mosectl deploy pipeline.yaml`.
pipeline: chat
requirements: requirements.lock # lists all versions, so that every node installs the same packages
stages:
  - name: smollm2
    engine: python llama.py --socket {socket} --parallel 4
    replicas: 2
    max_concurrency: 4
    affinity: prompt
routes:
  - path: /v1
    stages: [smollm2]

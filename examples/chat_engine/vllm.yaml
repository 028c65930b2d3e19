# Runs a larger model with vLLM on two GPUs: `mosectl deploy vllm.yaml`.
pipeline: chat
requirements: [vllm]
stages:
  - name: qwen3
    engine: vllm serve Qwen/Qwen3-4B-Instruct-2507 --uds {socket} --served-model-name chat --max-model-len 8192
    replicas: 2
    gpus: 1
    max_concurrency: 256
    affinity: prompt
routes:
  - path: /v1
    stages: [qwen3]

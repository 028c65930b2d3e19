pipeline: ms-marco
source: ../..
idle_timeout: 5m # also lets the cluster stop it earlier, if another pipeline needs the GPU
stages:
  - name: rerank
    worker: rerank.server:Rerank
    args: {model: cross-encoder/ms-marco-MiniLM-L6-v2}
    max_batch_size: 64
    timeout: 2m
    gpus: 1
    model_files:
      - repo: cross-encoder/ms-marco-MiniLM-L6-v2
        include: ["*.json", model.safetensors]
routes:
  - {path: /v1/rerank, models: [ms-marco]}

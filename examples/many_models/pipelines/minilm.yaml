pipeline: minilm
source: ../..
idle_timeout: 5m # also lets the cluster stop it earlier, if another pipeline needs the GPU
stages:
  - name: embed
    worker: embedding.server:Embed
    args: {model: sentence-transformers/all-MiniLM-L6-v2}
    max_batch_size: 64
    timeout: 2m
    gpus: 1
    model_files:
      - repo: sentence-transformers/all-MiniLM-L6-v2
        include: ["*.json", model.safetensors]
routes:
  - {path: /v1/embeddings, models: [minilm]}

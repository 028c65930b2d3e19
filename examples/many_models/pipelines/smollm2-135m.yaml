pipeline: smollm2-135m
source: ../..
idle_timeout: 5m # also lets the cluster stop it earlier, if another pipeline needs the GPU
stages:
  - name: chat
    engine: python -m many_models.llama --host {socket} --alias smollm2-135m --ctx-size 2048 --threads 1 --log-verbosity 1
    gpus: 1
    model_files:
      - repo: HuggingFaceTB/SmolLM2-135M-Instruct
        include: ["*.json", model.safetensors]
routes:
  - {path: /v1, models: [smollm2-135m]}

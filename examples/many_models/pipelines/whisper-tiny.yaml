pipeline: whisper-tiny
source: ../..
idle_timeout: 5m # also lets the cluster stop it earlier, if another pipeline needs the GPU
stages:
  - name: transcribe
    worker: many_models.transcribe:Transcribe
    timeout: 2m
    gpus: 1
    model_files:
      - repo: openai/whisper-tiny
        include: ["*.json", model.safetensors]
routes:
  - {path: /v1/audio/transcriptions, models: [whisper-tiny]}

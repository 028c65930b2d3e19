# Serves an ONNX file without code: `mosectl deploy pipeline.yaml`.
pipeline: minilm
requirements: [onnxruntime]
stages:
  - name: minilm
    worker: mosec.workers:Onnx
    model_files: {repo: Xenova/all-MiniLM-L6-v2, include: onnx/model.onnx}
    max_batch_size: 32
    batching: adaptive
    timeout: 1m
routes:
  - path: /v2/models/minilm
    protocol: open_inference

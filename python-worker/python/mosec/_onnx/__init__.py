"""Parts of the worker `mosec.workers.Onnx`. Only its processes import this package."""

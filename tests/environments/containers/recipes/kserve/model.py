"""A KServe model that doubles numbers, in both versions of the protocol."""

from kserve import InferOutput, InferRequest, InferResponse, Model, ModelServer


class Double(Model):
    def predict(self, payload, headers=None):
        if not isinstance(payload, InferRequest):
            return {"predictions": [2 * number for number in payload["instances"]]}
        result = 2 * payload.inputs[0].as_numpy()
        output = InferOutput("doubled", list(result.shape), "INT32", result.tolist())
        return InferResponse("response", self.name, [output])


if __name__ == "__main__":
    model = Double("model")
    model.ready = True
    ModelServer().start([model])

"""A Truss model, which loads while its server already responds."""

import time


class Model:
    def load(self):
        time.sleep(3)

    def predict(self, request):
        return {"text": request["text"].upper()}

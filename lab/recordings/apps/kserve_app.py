"""A KServe server with a plain `predict`, which runs on the event loop, and one that awaits its model."""

import kserve
from sleeper import infer, infer_blocking


class BlockingModel(kserve.Model):
    def predict(self, payload, headers=None):  # noqa: ARG002 - KServe's signature
        return {"predictions": [infer_blocking(**payload["instances"][0])]}


class AsyncModel(kserve.Model):
    async def predict(self, payload, headers=None):  # noqa: ARG002 - KServe's signature
        return {"predictions": [await infer(**payload["instances"][0])]}


if __name__ == "__main__":
    models = [BlockingModel("blocking"), AsyncModel("async")]
    for model in models:
        model.ready = True
    kserve.ModelServer().start(models)

"""An MLServer runtime that takes its task from the request's parameters."""

from mlserver import MLModel
from mlserver.types import InferenceResponse
from sleeper import infer


class Model(MLModel):
    async def predict(self, payload):
        await infer(payload.parameters.seconds, payload.parameters.fail)
        return InferenceResponse(model_name=self.name, outputs=[])

"""An MLServer runtime whose output also names the model."""

import asyncio

from mlserver import MLModel
from mlserver.codecs import StringCodec
from mlserver.types import InferenceResponse
from model import infer


class Model(MLModel):
    async def predict(self, payload):
        (text,) = StringCodec.decode_input(payload.inputs[0])
        output = await asyncio.to_thread(infer, f"{self.name}/{text}")
        return InferenceResponse(model_name=self.name, outputs=[StringCodec.encode_output("output", [output])])

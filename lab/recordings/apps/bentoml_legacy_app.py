"""A service for BentoML 1.1."""

import bentoml
from bentoml.io import JSON
from sleeper import infer

service = bentoml.Service("model")


@service.api(input=JSON(), output=JSON())
async def predict(task):
    return await infer(**task)

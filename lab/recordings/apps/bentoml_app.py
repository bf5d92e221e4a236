"""A BentoML service, and another that depends on it."""

import bentoml
from sleeper import infer


# By default, a caller closes its session after 100 calls, which fails those that are in flight.
@bentoml.service(runner_connection={"max_requests": 1_000_000})
class Model:
    @bentoml.api
    async def predict(self, seconds: float, fail: bool) -> str:
        return await infer(seconds, fail)


@bentoml.service
class Pipeline:
    model = bentoml.depends(Model)

    @bentoml.api
    async def predict(self, seconds: float, fail: bool) -> str:
        # The failures are the pipeline's own, so the two services have different error ratios.
        output = await self.model.predict(seconds=seconds, fail=False)
        if fail:
            raise RuntimeError("post-processing failed")
        return output

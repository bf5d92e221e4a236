"""A Dynamo worker whose engine is the sleeping model. Its argument is the folder of a tokenizer."""

import asyncio
import sys

from dynamo.llm import ModelInput, ModelType, WorkerType, register_model
from dynamo.runtime import dynamo_worker
from sleeper import infer


async def generate(request):
    # A worker sees only tokens and sampling options, so these carry the task.
    milliseconds = request["stop_conditions"]["max_tokens"]
    await infer(milliseconds / 1000, fail=len(request["token_ids"]) > 1)
    yield {"token_ids": request["token_ids"], "finish_reason": "stop"}


@dynamo_worker()
async def serve(runtime):
    endpoint = runtime.endpoint("dynamo.backend.generate")
    await register_model(
        ModelInput.Tokens, ModelType.Completions, endpoint, sys.argv[1], "model", worker_type=WorkerType.Aggregated
    )
    await endpoint.serve_endpoint(generate)


if __name__ == "__main__":
    asyncio.run(serve())

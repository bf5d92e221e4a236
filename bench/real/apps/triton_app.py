"""A real Triton with a Python model: `python triton_app.py HOST`."""

import sys

import numpy as np
from model import predict
from pytriton.decorators import batch
from pytriton.model_config import ModelConfig, Tensor
from pytriton.triton import Triton, TritonConfig


@batch
def answer(work):
    return [np.array([[predict(value)] for value in work[:, 0]], dtype=np.float32)]


config = TritonConfig(http_address=sys.argv[1], grpc_address=sys.argv[1], metrics_address=sys.argv[1])
with Triton(config=config) as triton:
    one = (Tensor(name="work", dtype=np.float32, shape=(1,)),)
    answers = (Tensor(name="answer", dtype=np.float32, shape=(1,)),)
    triton.bind("model", answer, one, answers, config=ModelConfig(max_batch_size=1))
    triton.serve()

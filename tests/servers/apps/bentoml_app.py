"""A BentoML service with a synchronous route and a task."""

import bentoml
from model import infer


@bentoml.service
class Model:
    @bentoml.api
    def predict(self, text: str) -> str:
        return infer(text)

    @bentoml.task
    def render(self, text: str) -> str:
        return infer(text)

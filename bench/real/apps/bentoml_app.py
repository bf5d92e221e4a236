"""A BentoML service: `bentoml serve bentoml_app:Model`."""

import bentoml
from model import predict


@bentoml.service(traffic={"timeout": 60})
class Model:
    @bentoml.api(route="/predict")
    def answer(self, work: float) -> float:
        return predict(work)

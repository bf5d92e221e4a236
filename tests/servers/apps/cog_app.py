"""A Cog predictor. An endless prediction runs until it is cancelled, and `fails_on` lists replicas that raise."""

from cog import BasePredictor
from model import REPLICA, infer


class Predictor(BasePredictor):
    def predict(self, text: str, endless: bool = False, fails_on: str = "") -> str:
        if REPLICA in fails_on.split():
            raise RuntimeError("out of GPU memory")
        while endless:
            infer(text)
        return infer(text)

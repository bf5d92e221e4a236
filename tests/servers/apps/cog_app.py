"""A Cog predictor. An endless prediction runs until it is cancelled."""

from cog import BasePredictor
from model import infer


class Predictor(BasePredictor):
    def predict(self, text: str, endless: bool = False) -> str:
        while endless:
            infer(text)
        return infer(text)

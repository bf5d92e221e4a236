"""The output and input tokens behind a history's load, minute by minute."""

from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.replay.measurements import cache_hit_ratio
from trimtab_controller.replay.timeline import OUTPUT_TOKEN_WEIGHT, Timeline


class TokenMix:
    """A converter from the load, which counts requests of the mean cost, back to tokens.

    The cache hit rate is that of the whole period. The fitted capacity does not vary with it, so a policy that followed
    each minute's hit rate would be judged on changes that its simulated replicas never see.
    """

    def __init__(self, past: MetricHistory, history: Timeline) -> None:
        self._begins = past.begins
        self._inputs = past.column(Column.PROMPT)
        self._outputs = past.column(Column.ANSWER)
        self._mean_request = history.per_request
        self._uncached_ratio = 1.0 - (cache_hit_ratio(past) or 0.0)

    def token_rates(self, at: float, load: float) -> tuple[float, float]:
        """Return the uncached input and the output tokens/s of a load, in the minute that ends at Unix time `at`."""
        minute = max(0, int(at - self._begins) // MINUTE)
        inputs, outputs = self._mean_request
        minute_cost = self._inputs[minute] + OUTPUT_TOKEN_WEIGHT * self._outputs[minute]
        if minute_cost > 0.0:
            minute_load = minute_cost / (inputs + OUTPUT_TOKEN_WEIGHT * outputs)
            inputs = self._inputs[minute] / minute_load
            outputs = self._outputs[minute] / minute_load
        return load * inputs * self._uncached_ratio, load * outputs

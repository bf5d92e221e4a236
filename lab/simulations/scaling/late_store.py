"""A store that receives its samples late, read as the controller reads it."""

from collections import deque
from dataclasses import replace
from importlib.util import find_spec
from itertools import islice, pairwise
from math import inf

from lab.simulations.scaling.scrapes import ScrapeModel
from lab.simulations.scaling.service import Observation, Replica

MEASURES_LAG = find_spec("trimtab_controller.observe.prometheus.store_lag") is not None
"""Whether the product allows for the lag. One that `--release` plays may not."""
if MEASURES_LAG:
    from trimtab_controller.observe.prometheus.store_lag import StoreLag, measure_store_lag


class LateStore:
    """Holds back the samples that have not arrived yet, and measures their lag with the product's estimator."""

    def __init__(self, model: ScrapeModel) -> None:
        self._model = model
        self._lag = StoreLag() if MEASURES_LAG else None
        self._scrape_seconds = inf

    def read(self, observation: Observation, fresh_for_seconds: float) -> Observation:
        """Return the pods with only those scrapes that the controller's queries see."""
        delivered_until = self._model.delivered_until(observation.at)
        stored = [_stored_part(pod, delivered_until, observation.at) for pod in observation.pods]
        lag_seconds = self._measure_lag(Observation(observation.at, stored), fresh_for_seconds)
        seen = [_stored_part(pod, delivered_until, observation.at - lag_seconds) for pod in stored]
        return Observation(observation.at, seen, lag_seconds)

    def _measure_lag(self, stored: Observation, fresh_for_seconds: float) -> float:
        """Return the lag that the controller allows for; 0 until the scrape interval is known."""
        if self._scrape_seconds == inf:
            gaps = (after.at - before.at for pod in stored.pods for before, after in pairwise(pod.attempts))
            self._scrape_seconds = min(gaps, default=inf)
        if self._lag is None or self._scrape_seconds == inf:
            return 0.0
        live = (pod for pod in stored.pods if pod.attempts and pod.attempts[-1].has_succeeded)
        newest = {pod.name: pod.attempts[-1].at for pod in live}
        self._lag = measure_store_lag(
            self._lag, newest, stored.at, scrape_seconds=self._scrape_seconds, fresh_for_seconds=fresh_for_seconds
        )
        return self._lag.seconds


def _stored_part(pod: Replica, delivered_until: float, read_at: float) -> Replica:
    """Return a pod with the scrapes that have reached the store, and that a query for the time `read_at` covers."""
    attempts = deque(a for a in pod.attempts if a.at + a.seconds <= delivered_until and a.at <= read_at)
    # A scrape bears the server's time, which may be slightly later than that of its attempt.
    unseen = sum(attempt.has_succeeded for attempt in islice(pod.attempts, len(attempts), None))
    return replace(pod, attempts=attempts, scrapes=deque(islice(pod.scrapes, max(len(pod.scrapes) - unseen, 0))))

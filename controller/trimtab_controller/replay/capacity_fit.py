"""Estimation of the throughput that one replica sustains within the SLO, from a history of violations.

The probability of a violation is modelled as a logistic function of the backlog, which carries over between minutes.
Its midpoint and steepness are fitted by maximum likelihood. Latency itself is not predicted, because server models are
accurate for throughput but not for latency.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, groupby
from math import ceil, exp, isnan, log, nan, sqrt
from statistics import median

from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.timeline import History

PILES = ((0.0, 3600.0), (0.0, 60.0), (0.0, 0.0), (30.0, 3600.0))
"""The candidate (tolerance, cap) pairs in seconds of work: the backlog that still meets the SLO, and how much more
can build up before users give up.
"""
SPREADS = (0.005, 0.02, 0.04, 0.08)
"""The candidate widths of the logistic curve: the relative load increase that takes violations from 50% to 73%."""
PROOF = 10
"""The violation minutes needed to fit a limit, half of them with unambiguous load. Fewer would fit noise."""
EXPLAINED = 0.4
"""The share of the deviance that load must explain. Below it, violations are attributed to other causes."""
OTHERWISE = 0.01
"""The probability that a minute contradicts the model, which keeps single outliers from dominating the fit."""
USUAL = 0.04
"""The spread of most servers, which the fit prefers."""
CLEARLY = 6.0
"""The log-likelihood by which another spread must beat the typical one. Lower follows the data, and its noise."""
HEADROOM = 2.5
"""The distance, in spreads, between the 50% violation load and a replica's maximum: the room for random peaks."""
DEVIATIONS = 1.645
"""The 95th percentile of in-flight requests lies this many standard deviations above their mean."""
STEPS = 24
"""The steps of the coarse capacity search. More are slower but less likely to miss the optimum."""
FINER = 4
"""The subdivisions of one coarse step in the likelihood search."""
SUSTAINED = 10
"""The consecutive minutes within the SLO that prove a load. Fewer would accept a burst that a queue absorbed."""
NEARBY = 0.05
"""Loads within this relative distance count as the same load."""
TOLERATED = 0.05
"""A load counts as sustained if at most this share of the minutes near it violated the SLO."""
KEPT_MINUTES = 5
"""How long a replica is kept after it was last needed, as with an HPA's default."""
SELDOM = 0.01
"""The violation probability at which capacity is quoted. Lower gives a more conservative capacity."""
LAG = 3
"""How long latency may lag behind the load that caused it."""
JOINING = 2
"""How long after a scale-up the latency still reflects the smaller fleet."""
RISE = 1.0 + 2.0 * USUAL
"""A minute with this multiple of the previous minute's load is clearly the busier one."""
STEEPEST = 30.0
"""The bound on the logistic function's argument, which prevents overflow."""
SURE = 15.0
"""Beyond this many spreads from the limit, a probability is 0 or 1 to six digits."""
QUIET = -30.0
"""The backlog of a half-idle minute. Quieter minutes that met the SLO are skipped, for speed."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """The fitted capacity of one replica.

    Args:
        half: the requests/s at which half of the minutes violate the SLO or, if not `reached`, the highest sustained.
        reached: whether the history shows the limit. Otherwise the capacity is a lower bound.
        bears: the backlog that still meets the SLO.
        piles: the further backlog that can build up.
        spread: the width of the logistic curve, one of `SPREADS`.
        among: the number of ready replicas when this load was observed.
        peaks: the relative height of random peaks above this load, which is larger at low concurrency.
    """

    half: float
    reached: bool
    bears: float = 0.0
    piles: float = 0.0
    spread: float = SPREADS[0]
    among: float = 0.0
    peaks: float = HEADROOM * USUAL

    @property
    def per_second(self) -> float:
        """The requests/s that one replica sustains with only rare SLO violations.

        A spread wider than typical is ignored, since it comes from metrics that lag behind a fast-changing load.
        """
        if not self.reached:
            return self.half
        if self.bears:  # single minutes with more even out
            return self.half
        return self.half * (1.0 - min(self.spread, USUAL) * log(1.0 / SELDOM - 1.0))

    def uneven(self, replicas: float) -> float:
        """Return how much higher, relatively, random peaks are in a fleet of this size than in the observed one.

        Peaks shrink with the square root of the fleet size (Halfin and Whitt, 1981). Larger fleets give 0.
        """
        return sqrt(self.among / max(replicas, 1.0)) - 1.0 if max(replicas, 1.0) < self.among else 0.0

    def tried(self, replicas: float) -> float:
        """Return the highest observed requests/s per replica, reduced for the higher peaks of a smaller fleet."""
        return self.half / (1.0 + self.peaks * self.uneven(replicas))


Known = Sequence[tuple[float, bool | None]]
"""For each minute, the load per replica and whether the SLO was violated (None if unknown)."""


def fit(history: History) -> Capacity | None:
    """Estimate a replica's capacity from the history; return None if the SLO was never met under sustained load.

    If load explains the violations, the limit is fitted. Otherwise the highest sustained load is a lower bound.
    """
    known = [_known(history, minute) for minute in range(len(history))]
    loads = sorted(load for load, broke in known if broke is not None and load > 0.0)
    if not loads:
        return None
    clear = [(load, None if _blurred(history, minute) else broke) for minute, (load, broke) in enumerate(known)]
    judged = [broke for _, broke in clear if broke is not None]
    broken = sum(judged)
    if sum(broke is True for _, broke in known) >= PROOF and PROOF / 2 <= broken < len(judged):
        likely, found = max(_limits(clear, loads), key=lambda one: one[0])
        share = broken / len(judged)
        surprising = broken * log(share) + (len(judged) - broken) * log(1.0 - share)
        if likely > (1.0 - EXPLAINED) * surprising:
            among = median(ready for ready, (_, broke) in zip(history.ready, known, strict=True) if broke)
            return replace(found, among=among)
    served = _served(known)
    if not served:
        return None
    near = [minute for minute, (load, _) in enumerate(known) if load >= (1.0 - NEARBY) * served]
    found = Capacity(served, reached=False, among=median(history.ready[minute] for minute in near))
    inside = [history.inside[minute] for minute in near if history.inside[minute] > 0.0]
    return replace(found, peaks=DEVIATIONS / sqrt(max(median(inside), 1.0))) if inside else found


class Backlog:
    """A simulated fleet's unfinished work, carried from minute to minute.

    Args:
        left: the backlog in seconds of one replica's work.
    """

    __slots__ = ("_capacity", "left")

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self.left = capacity, 0.0

    def after(self, load: float, ready: float) -> float | None:
        """Advance the backlog by one minute of load, and return the probability of an SLO violation; None if
        unknown.
        """
        capacity, serving = self._capacity, max(ready, 1.0 / STEEPEST)
        if isnan(load) or isnan(ready):
            self.left = 0.0
            return None
        serves = capacity.half if capacity.reached else capacity.tried(serving)
        piled = (self.left + load / serves * MINUTE) / serving - MINUTE
        if not capacity.reached:  # what came beyond may have piled up
            self.left = max(0.0, piled) * serving
            return None if piled > NEARBY * MINUTE else 0.0  # it was a mean: single minutes had more
        self.left = min(max(0.0, piled), capacity.bears + capacity.piles) * serving
        return _chance(capacity, piled, serving)


class Floor:
    """A minimum replica count that keeps per-replica load within what was observed, if the limit is unknown."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self._loads = capacity, deque[float](maxlen=KEPT_MINUTES)

    def after(self, load: float) -> int:
        """Record a minute's load, and return the minimum replicas for the recent peak; 0 if the capacity limit is
        known.
        """
        if self._capacity.reached:
            return 0
        self._loads.append((1.0 + NEARBY) * load)
        most = max(self._loads)
        count = ceil(most / self._capacity.half)
        while count * self._capacity.tried(count) < most:
            count += 1
        return count


def told(capacity: Capacity, load: Sequence[float], ready: Sequence[float]) -> list[float | None]:
    """Predict each minute's probability of an SLO violation from its load and ready replicas; None where unknown."""
    backlog = Backlog(capacity)
    return [backlog.after(*minute) for minute in zip(load, ready, strict=True)]


def unexplained(capacity: Capacity, history: History) -> set[int]:
    """Return the indexes of minutes with SLO violations that load does not explain, so more replicas may not help."""
    chances, found = told(capacity, history.load, history.ready), set[int]()
    for broke, group in groupby(range(len(history)), lambda minute: history.over[minute] > 1.0):
        minutes = [*group]
        since = max(minutes[0] - LAG, 0)
        if broke and not (capacity.reached and any((one or 0.0) > SELDOM for one in chances[since : minutes[-1] + 1])):
            found.update(minutes)
    return found


def _chance(capacity: Capacity, piled: float, serving: float) -> float:
    """Return the probability of an SLO violation, as a logistic function of the backlog (negative when idle)."""
    spread = min(capacity.spread, USUAL)
    more = 0.0 if capacity.bears else spread * capacity.uneven(serving)
    steep = ((piled - capacity.bears) / MINUTE + HEADROOM * more) / (spread + more)
    return 1.0 / (1.0 + exp(-min(max(steep, -STEEPEST), STEEPEST)))


def _known(history: History, minute: int) -> tuple[float, bool | None]:
    """Return a minute's load per ready replica, and whether the SLO was violated (None if unknown)."""
    ready, over = history.ready[minute], history.over[minute]
    load = history.load[minute] / ready if ready else nan
    return (load, None) if isnan(load) or isnan(over) else (load, over > 1.0)


def _blurred(history: History, minute: int) -> bool:
    """Return whether a minute's latency may stem from a higher load than its own.

    That happens just after a scale-up, and when one latency sample also covers a busier minute.
    """
    ready, over, load = history.ready, history.over, history.load
    if min(ready[max(minute - JOINING, 0) : minute + 1]) < ready[minute]:
        return True
    after = min(minute + 1, len(history) - 1)
    return over[after] == over[minute] > 1.0 and load[after] > RISE * load[minute]


def _limits(known: Known, loads: Sequence[float]) -> Iterator[tuple[float, Capacity]]:
    """Yield the log-likelihood and fitted capacity for each backlog model, by a coarse and then a fine search."""
    low, high = loads[len(loads) // 4], loads[-1]
    step = (high / low) ** (1.0 / STEPS)
    for pile in PILES:
        fewest, near = len(known) + 1, low
        for n in reversed(range(STEPS + 1)):
            wrong = _wrong(known, Capacity(low * step**n, True, *pile), fewest)
            if wrong < fewest:
                fewest, near = wrong, low * step**n
        likely = dict[Capacity, float]()
        for n in range(-FINER, FINER + 1):
            half = near * step ** (n / FINER)
            piled = _piled(known, Capacity(half, True, *pile))
            likely |= {one: _likely(one, piled) for one in (Capacity(half, True, *pile, spread) for spread in SPREADS)}
        best = max(likely, key=lambda one: likely[one] - CLEARLY * (one.spread != USUAL))
        shares = {one.half: exp(value - likely[best]) for one, value in likely.items() if one.spread == best.spread}
        half = sum(half * share for half, share in shares.items()) / sum(shares.values())
        yield likely[best], replace(best, half=half)


def _wrong(known: Known, capacity: Capacity, most: int) -> int:
    """Count the minutes whose SLO outcome a capacity predicts wrongly, stopping early at `max_count`."""
    piled, wrong, seconds = 0.0, 0, MINUTE / capacity.half
    bears, limit = capacity.bears, capacity.bears + capacity.piles
    for load, broke in known:
        if isnan(load):
            continue
        piled += load * seconds - MINUTE
        if (piled <= bears) is broke:  # told wrong; never so where `broke` is None
            wrong += 1
            if wrong >= most:
                break
        if piled < 0.0:
            piled = 0.0
        elif piled > limit:
            piled = limit
    return wrong


def _piled(known: Known, capacity: Capacity) -> list[float]:
    """Return, sorted, each minute's backlog distance in seconds from the limit; positive if predicted correctly.

    Quiet minutes that met the SLO are omitted.
    """
    piled, found, seconds = 0.0, [], MINUTE / capacity.half
    bears, limit = capacity.bears, capacity.bears + capacity.piles
    for load, broke in known:
        if isnan(load):
            continue
        piled += load * seconds - MINUTE
        if broke or (piled > QUIET and broke is not None):
            found.append(piled - bears if broke else bears - piled)
        if piled < 0.0:
            piled = 0.0
        elif piled > limit:
            piled = limit
    return sorted(found)


def _likely(capacity: Capacity, inside: Sequence[float]) -> float:
    """Return the log-likelihood of the observed SLO outcomes under a capacity, given their sorted backlog margins."""
    # `_chance`, written out for a million minutes. Those far from the limit are only counted.
    seconds, rest = MINUTE * capacity.spread, 1.0 - 2.0 * OTHERWISE
    near = inside[: bisect_left(inside, SURE * seconds)]
    each = [log(OTHERWISE + rest / (1.0 + exp(-one / seconds))) for one in near[bisect_left(near, -SURE * seconds) :]]
    return sum(each) + (len(near) - len(each)) * log(OTHERWISE) + (len(inside) - len(near)) * log(OTHERWISE + rest)


def _served(known: Known) -> float:
    """Return the highest ten-minute mean load that met the SLO and rarely violated it at other times; 0 if none."""
    sums = [0.0, *accumulate(load if broke is False else 0.0 for load, broke in known)]
    held = [0, *accumulate(int(broke is False) for _, broke in known)]
    stretches = [
        (sums[last] - sums[last - SUSTAINED]) / SUSTAINED
        for last in range(SUSTAINED, len(known) + 1)
        if held[last] - held[last - SUSTAINED] == SUSTAINED
    ]
    judged = sorted((load, broke) for load, broke in known if broke is not None)
    loads, broken = [load for load, _ in judged], [0, *accumulate(int(broke) for _, broke in judged)]
    for served in sorted(stretches, reverse=True):
        first, last = bisect_left(loads, (1.0 - NEARBY) * served), bisect_right(loads, (1.0 + NEARBY) * served)
        if broken[last] - broken[first] <= TOLERATED * (last - first):
            return served
    return 0.0

"""What one replica serves within the SLO, learned from the minutes in which it held and in which it broke. Pure.

The fuller a replica, the more of its minutes break the SLO: where that begins, and how steeply it rises, is learned. What
comes beyond may pile up and fill the next minutes. No response time is predicted: models of servers are good at throughput, and bad
at milliseconds.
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
"""Seconds of full work that may pile up before the SLO breaks, and that pile up beyond at the most: users give up, or wait on."""
SPREADS = (0.005, 0.02, 0.04, 0.08)
"""By how much more load, as a share, three of four minutes break instead of half."""
PROOF = 10
"""So many broken minutes are needed, half of them with a load that is sure, or the limit was not met."""
EXPLAINED = 0.4
"""Of what is surprising in the broken minutes, so much has to come from the load: else something other than load breaks the SLO."""
OTHERWISE = 0.01
"""So likely, a minute breaks the SLO whatever its load."""
USUAL, CLEARLY = 0.04, 6.0
"""Of the spreads the one of most servers, unless another one is so much likelier, as a logarithm."""
HEADROOM = 2.5
"""Spreads between the load that breaks half of the minutes and the most that a replica can do: the room for random peaks."""
DEVIATIONS = 1.645
"""The requests inside a fleet exceed their mean by so many of its square roots, 5 % of the time."""
STEPS, FINER = 24, 4
SUSTAINED = 10
"""Minutes of a load that count as served."""
NEARBY, TOLERATED = 0.05, 0.05
"""So near to such a load, as a share of it, the SLO may have broken in this share of the minutes."""
KEPT_MINUTES = 5
"""Minutes for which a replica stays after it was needed, as under an HPA."""
SELDOM = 0.01
"""Where a limit was met, a load counts as served that breaks the SLO in this share of the minutes."""
LAG = 3
"""Minutes by which response times may show an older load."""
JOINING = 2
"""Minutes after a replica has joined in which the figures are still those of the fleet without it."""
RISE = 1.0 + 2.0 * USUAL
"""With so many times the load of the minute before, a minute is clearly the fuller one."""
STEEPEST = 30.0
SURE = 15.0
"""So many spreads from the limit, a chance is 0 or 1 to six digits."""
QUIET = -30.0
"""Seconds left over in a minute that is half idle: it keeps the SLO."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """One replica's.

    Args:
        half: requests/s at which half of its minutes break the SLO, or the highest that it has served.
        reached: whether the limit was met; else more was never tried.
        bears, piles: one of `PILES`; likewise `spread`.
        among: so many replicas served when the limit was met, or under that highest load.
        peaks: how far above that load its random peaks went, as a share; the fewer requests at a time, the further.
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
        """Requests that it serves within the SLO, but for `SELDOM` of the minutes.

        A spread that is wider than usual is that of figures which lag behind a quick load.
        """
        if not self.reached:
            return self.half
        if self.bears:  # single minutes with more even out
            return self.half
        return self.half * (1.0 - min(self.spread, USUAL) * log(1.0 / SELDOM - 1.0))

    def uneven(self, replicas: float) -> float:
        """By how much, as a share, random peaks are higher among so many replicas than in the fleet that was seen.

        They even out less among few, by the square root (Halfin and Whitt, 1981).
        """
        return sqrt(self.among / max(replicas, 1.0)) - 1.0 if max(replicas, 1.0) < self.among else 0.0

    def tried(self, replicas: float) -> float:
        """Where the limit was not met: the load that one of so many replicas is known to serve."""
        return self.half / (1.0 + self.peaks * self.uneven(replicas))


Known = Sequence[tuple[float, bool | None]]
"""The load of one replica, and whether the SLO broke, by minute."""


def fit(history: History) -> Capacity | None:
    """The capacity that the history shows; None when the SLO was never seen to hold under load."""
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
    """The work that a fleet has not done by the end of a minute.

    Args:
        left: seconds for which one replica would have to work; 0 while they keep up.
    """

    __slots__ = ("_capacity", "left")

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self.left = capacity, 0.0

    def after(self, load: float, ready: float) -> float | None:
        """How likely the SLO breaks in the next minute, with this load and so many ready replicas; None where that is not known."""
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
    """Where the limit was not met: the replicas that keep each one within what was tried, also when a little more comes."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self._loads = capacity, deque[float](maxlen=KEPT_MINUTES)

    def after(self, load: float) -> int:
        """So many, after a minute with this load; 0 where the limit is known."""
        if self._capacity.reached:
            return 0
        self._loads.append((1.0 + NEARBY) * load)
        most = max(self._loads)
        count = ceil(most / self._capacity.half)
        while count * self._capacity.tried(count) < most:
            count += 1
        return count


def told(capacity: Capacity, load: Sequence[float], ready: Sequence[float]) -> list[float | None]:
    """The same of many minutes."""
    backlog = Backlog(capacity)
    return [backlog.after(*minute) for minute in zip(load, ready, strict=True)]


def unexplained(capacity: Capacity, history: History) -> set[int]:
    """The minutes in which the SLO broke for another reason than load. More replicas may not have helped in them."""
    chances, found = told(capacity, history.load, history.ready), set[int]()
    for broke, group in groupby(range(len(history)), lambda minute: history.over[minute] > 1.0):
        minutes = [*group]
        since = max(minutes[0] - LAG, 0)
        if broke and not (capacity.reached and any((one or 0.0) > SELDOM for one in chances[since : minutes[-1] + 1])):
            found.update(minutes)
    return found


def _chance(capacity: Capacity, piled: float, serving: float) -> float:
    """How likely a minute breaks the SLO after which so many seconds of full work are left over; less than none is idle time."""
    spread = min(capacity.spread, USUAL)
    more = 0.0 if capacity.bears else spread * capacity.uneven(serving)
    steep = ((piled - capacity.bears) / MINUTE + HEADROOM * more) / (spread + more)
    return 1.0 / (1.0 + exp(-min(max(steep, -STEEPEST), STEEPEST)))


def _known(history: History, minute: int) -> tuple[float, bool | None]:
    """The load of one replica, and whether the SLO broke."""
    ready, over = history.ready[minute], history.over[minute]
    load = history.load[minute] / ready if ready else nan
    return (load, None) if isnan(load) or isnan(over) else (load, over > 1.0)


def _blurred(history: History, minute: int) -> bool:
    """Whether the response times of a minute may belong to a higher load than its own.

    When new replicas join, the queue stays in the old ones. And one answer of Prometheus may cover a fuller minute too.
    """
    ready, over, load = history.ready, history.over, history.load
    if min(ready[max(minute - JOINING, 0) : minute + 1]) < ready[minute]:
        return True
    after = min(minute + 1, len(history) - 1)
    return over[after] == over[minute] > 1.0 and load[after] > RISE * load[minute]


def _limits(known: Known, loads: Sequence[float]) -> Iterator[tuple[float, Capacity]]:
    """For each of `PILES` the limit that fits, the mean of those that do, and how likely the best makes what was seen, as a logarithm."""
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
    """How many minutes a capacity tells wrong, counted up to `most`."""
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
    """By how many seconds of full work each minute was on its right side of the limit, in order. Without quiet minutes that kept the SLO."""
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
    """The logarithm of how likely the SLO held and broke just so."""
    # `_chance`, written out for a million minutes. Those far from the limit are only counted.
    seconds, rest = MINUTE * capacity.spread, 1.0 - 2.0 * OTHERWISE
    near = inside[: bisect_left(inside, SURE * seconds)]
    each = [log(OTHERWISE + rest / (1.0 + exp(-one / seconds))) for one in near[bisect_left(near, -SURE * seconds) :]]
    return sum(each) + (len(near) - len(each)) * log(OTHERWISE) + (len(inside) - len(near)) * log(OTHERWISE + rest)


def _served(known: Known) -> float:
    """The highest mean load of a stretch in which the SLO held, near which it hardly ever broke; 0 without one."""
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

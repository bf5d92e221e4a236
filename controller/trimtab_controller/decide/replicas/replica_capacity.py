"""What one replica should be given: learned from how its token time rises with company, before anything is overloaded.

The more answers a server writes at once, the longer each token takes, in a nearly straight line: the one of the last hour, as a server with much room
bends it downwards. At first, a token may take half as long again as alone: a third of what the server would write if company had no end. While the
SLO has room, more than was ever served is tried, until a token takes three times as long. Where the SLO breaks is remembered,
by slow answers or by requests that a full server refuses; and where requests begin to wait.
"""

from __future__ import annotations

from dataclasses import replace
from math import fsum, inf
from statistics import median_low

from trimtab_controller.decide.outliers import SLOW_TIMES_USUAL
from trimtab_controller.decide.replicas.arrival_rate import RATE_SECONDS
from trimtab_controller.decide.stats import highest_of_late, rising, with_point
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import CapacityState
from trimtab_controller.model.sample import Signal, fresh_value

SLOWER, MOST_SLOWER = 1.5, 3.0
"""Times as long as alone that a token takes at the first target; and from where on more company hardly brings more work, whatever the SLO says."""
FARTHEST = 1.25
"""Past so many times the most that was served within the SLO, the line is not followed."""
FULL, BROKE = 0.7, 0.85
"""How full a replica may be: of what its utilisation says, and of what it served when the SLO broke."""
WAITED, SOME = 0.95, 0.1
"""Likewise, of what it served when requests began to wait at this share of the replicas."""
ROOM, TRIED_SECONDS = 0.9, 300.0
"""While the response time is below this share of the SLO, more is tried, within as long."""
TRIED, WARNED, NEAR = 1.15, 1.4, 0.5
"""So much more; and where the response time is near enough to the SLO to tell how far away that is."""
FADES_SECONDS, LINE_SECONDS = 6 * 3600.0, 3600.0
"""Servers and requests change; and the line is that of the company that replicas have now."""
OF_FULLNESS = frozenset({Signal.CPU, Signal.UTILISATION})
LEAST_PART = 0.5
"""Of the usual work. A fleet that is slow with less does not answer to its load."""


def learn(view: ServiceView, before: CapacityState | None, full_at: float, *, helps: bool) -> CapacityState | None:
    """With this tick in it.

    Args:
        full_at: from when on rates cover their whole window; before that they are too low.
        helps: whether more replicas would, so that a slow fleet is one under load.
    """
    at, window, found = view.now, view.policy.spec.signals.window, _work(view, before)
    if found is None or view.level.latency is None or at < full_at:
        return before
    company, work, length = found
    slo = view.policy.spec.slo
    over = view.level.latency / slo.latency
    if before is None:
        # Of a fleet that is over its SLO from the first, less than it is given is taken to hold.
        held = work if over <= 1.0 else BROKE * work if helps else 0.0
        return CapacityState(at, length=length, held=held, usual=work)
    if before.length == 1.0 != length:  # it was learned where only answers were counted, as in Prometheus' history
        before = _in_tokens(before, length)
    elapsed = min(at - before.at, window)
    if elapsed <= 0.0:
        return before
    kept, soon, seconds = 0.5 ** (elapsed / FADES_SECONDS), min(elapsed / TRIED_SECONDS, 1.0), company / work
    line = before.line
    if over <= 1.0 and not _fullness(view):  # a full server bends it
        line = with_point(line, company, seconds, weight=elapsed, kept=0.5 ** (elapsed / LINE_SECONDS))
    # At least as long as arrivals are a mean: a load that ends shows in the work first.
    lately, more_errors = max(2.0 * window, window + RATE_SECONDS), (view.level.errors or 0.0) - before.errors
    after = CapacityState(
        at,
        line,
        length=before.length + soon * (length - before.length),
        held=before.held,
        usual=kept * before.usual + (1.0 - kept) * work,
        cliff=before.cliff and before.cliff * (2.0 - kept),  # it may have had another cause
        recent=highest_of_late(before.recent, work, at, lately),
        errors=before.errors + (1.0 - kept) * more_errors,
        broken_at=at if over > 1.0 else before.broken_at,
    )
    busy, alone = work >= before.usual, rising(line)  # a broken server serves less than usual, a full one more
    room = over <= ROOM and more_errors <= slo.errors and (alone is None or seconds <= MOST_SLOWER * alone[0])
    if busy and more_errors > slo.most_failed and WARNED * work >= before.held:  # far below what held, it is not full
        after = _broken(after, BROKE * work)
    elif room and _recovered(after, lately):
        after = _tried(after, over, soon)
    elif over > 1.0 and helps and before.recent and work <= before.recent[0][1]:  # else the load still rises
        after = _broken(after, max(BROKE * after.recent[0][1], LEAST_PART * after.usual))
    if busy and _some_wait(view):
        # Not far below what held: one replica that is always slow would take the target down with it, a little each time.
        return replace(after, cliff=min(after.cliff or inf, max(WAITED * after.recent[0][1], BROKE * after.held)))
    return after


def _recovered(state: CapacityState, seconds: float) -> bool:
    """Whether the SLO has held for so long: what a replica does to clear a backlog is more than it serves in time."""
    return state.at - state.broken_at >= seconds


def _broken(state: CapacityState, most: float) -> CapacityState:
    """The state after the SLO broke: a replica gets at most this work."""
    return replace(state, held=min(state.held or inf, most), cliff=min(state.cliff or inf, most))


def _tried(state: CapacityState, over: float, share: float) -> CapacityState:
    """The state that tries more than was served lately. It moves by this share of the way."""
    served, more = state.recent[0][1], TRIED if over < NEAR else max(TRIED, min(ROOM / over, WARNED))
    held = state.held + share * max(more * served - state.held, 0.0)
    return replace(state, held=held, cliff=_lifted(state.cliff, min(TRIED * served, state.usual), share))


def _lifted(cliff: float | None, to: float, share: float) -> float | None:
    """A cliff below the usual work had a cause that may be over, such as an hour of long prompts."""
    return cliff and cliff + share * max(to - cliff, 0.0)


def _some_wait(view: ServiceView) -> bool:
    """Whether requests wait long for their first token at some replicas, and not at the others: with few slots, that is the only warning."""
    told = (fresh_value(m.seen.signal(Signal.TTFT)) for m in view.serving if m.seen)
    seconds, slo = [value for value in told if value is not None], view.policy.spec.slo.ttft
    if slo is None or not seconds:
        return False
    long = max(NEAR * slo, SLOW_TIMES_USUAL * median_low(seconds))
    return sum(value > long for value in seconds) >= SOME * len(seconds)


def _in_tokens(state: CapacityState, length: float) -> CapacityState:
    """What is known of answers/s, as tokens/s; a line of answers says nothing of tokens."""
    cliff, recent = state.cliff and state.cliff * length, tuple((at, work * length) for at, work in state.recent)
    held, usual = state.held * length, state.usual * length
    return replace(
        state, line=(0.0, 0.0, 0.0, 0.0, 0.0), length=length, held=held, usual=usual, cliff=cliff, recent=recent
    )


def answers(state: CapacityState | None, view: ServiceView) -> float | None:
    """Requests/s that one replica answers at its target; None when nothing is known."""
    if told := _fullness(view):
        start = FULL * fsum(rate for rate, _ in told) / fsum(full for _, full in told)
    else:
        line = None if state is None else rising(state.line)
        most = 0.0 if state is None else state.held / TRIED
        start = 0.0 if line is None else min((1.0 - 1.0 / SLOWER) / line[1], FARTHEST * most)
    if state is None:
        return start or None
    best = max(start, state.held)
    return min(best, state.cliff or best) / state.length or None


def _fullness(view: ServiceView) -> list[tuple[float, float]]:
    """(requests/s, how full) of each server that says so itself; none where tokens tell more."""
    if any(m.seen and Signal.TOKENS in m.seen.signals for m in view.serving):
        return []
    return [
        (m.facts.served, m.facts.utilisation)
        for m in view.serving
        if m.facts.utilisation and not OF_FULLNESS.isdisjoint(m.facts.fresh)
    ]


def _work(view: ServiceView, before: CapacityState | None) -> tuple[float, float, float] | None:
    """Return the mean batch size, throughput and work per request of the replicas whose rate window is full.

    Work is counted in output tokens. Where there are none, as with embeddings, reranking or one-token answers, it is
    counted in requests, unless the state is already in tokens: a gap in the token metrics must not change its unit.
    """
    window = view.policy.spec.signals.window
    is_learned_in_tokens = before is not None and before.length != 1.0
    in_tokens, in_requests = [], []
    for member in view.serving:
        instance = member.seen
        rps = member.facts.served
        if instance is None or not rps or (instance.ready_at is not None and view.now - instance.ready_at < window):
            continue
        tokens_per_second = fresh_value(instance.signal(Signal.TOKENS))
        itl_seconds = fresh_value(instance.signal(Signal.ITL_MEAN))
        if tokens_per_second and itl_seconds:
            in_tokens.append((tokens_per_second * itl_seconds, tokens_per_second, rps))
        elif Signal.TOKENS not in instance.signals or not is_learned_in_tokens:
            in_requests.append((member.facts.in_flight or 0.0, rps, rps))
    samples = in_tokens or in_requests
    if not samples:
        return None
    batch_size, throughput, total_rps = (fsum(column) for column in zip(*samples, strict=True))
    return batch_size / len(samples), throughput / len(samples), throughput / total_rps

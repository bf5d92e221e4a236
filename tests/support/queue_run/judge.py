"""Whether all went right, from what the processes have marked and how each request ended. Each fault is a line."""

from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import chain, pairwise

from support.queue_run.jobs import CANCELLED, DEAD, DONE, EXPIRED, read

SLACK_SECONDS = 0.05
"""Between what a process does and what it marks."""
FOR_EVER = float("inf")
LEAST_KEPT_SECONDS = 600.0
"""Default result TTL. A waiting client may be the one to expire a job, and keeps its outcome this long."""


@dataclass
class Attempt:
    """One handler run. `end` is its end time, and `how` is one of: ok, failed, forgot, killed, timed out.

    `kept`: for how long its worker keeps results, seconds.
    """

    id: str
    number: int
    slots: int
    leased: float
    start: float
    worker: str
    kept: float
    end: float = FOR_EVER
    how: str = ""


@dataclass
class Past:
    """What happened beside the work: seconds since the epoch.

    Args:
        gone: when a worker was killed, or was told to stop, by its marks' name.
        outages: from when to when Redis was away.
        limits: (from when on it may have been in force, until when, the limit).
    """

    gone: dict[str, float]
    outages: list[tuple[float, float]]
    limits: list[tuple[float, float, int]]


def attempts_of(name, marks, gone):
    """Every attempt of one worker, and when it stood still."""
    # A worker that backs off uses up no attempt, so a number can repeat while its first handler still hangs.
    running = defaultdict(list)
    found, stalls, kept = [], [], LEAST_KEPT_SECONDS
    for mark in marks:
        key = mark.request, mark.values[0] if mark.values else ""
        if mark.event == "began":
            kept = float(mark.values[0])
        elif mark.event == "in":
            number, slots, leased, seconds = mark.values
            attempt = Attempt(mark.request, int(number), int(slots), float(leased), mark.at, name, kept)
            if seconds != "-":
                attempt.end, attempt.how = mark.at + float(seconds), "timed out"
            running[key].append(attempt)
            found.append(attempt)
        elif mark.event in {"ok", "failed", "forgot"}:
            attempt = running[key].pop(0)
            if mark.at < attempt.end:
                attempt.end, attempt.how = mark.at, mark.event
        elif mark.event == "stalled":
            stalls.append((float(mark.values[0]), mark.at))
    for attempt in chain.from_iterable(running.values()):
        if name in gone and gone[name] < attempt.end:
            attempt.end, attempt.how = gone[name], "killed"
    return found, stalls


def judge(accepted, ends, workers, *, heard, cancelled, past, lease_seconds):
    """The faults, and how often each thing happened.

    Args:
        accepted: (payload, when it was accepted) by id.
        ends: (how, result, when it was asked for) by id, in the end.
        workers: the marks of each worker, by name.
        heard: (id, what its producer was told).
        cancelled: (when it was asked for, when it was answered, the answer), by id.
        lease_seconds: the longest lease: so long after an outage or a standstill a lost lease has its cause there.
    """
    attempts, excuses = defaultdict(list), [(begin, end + lease_seconds) for begin, end in past.outages]
    for name, marks in workers.items():
        found, stalls = attempts_of(name, marks, past.gone)
        excuses += [(begin, end + lease_seconds) for begin, end in stalls]
        for attempt in found:
            attempts[attempt.id].append(attempt)
    faults, seen = [], Counter()
    for request, (payload, accepted_at) in accepted.items():
        work, (how, result, asked_at) = read(payload), ends[request]
        tries = sorted(attempts.get(request, ()), key=lambda attempt: attempt.leased)
        if how == "UnknownRequest" and asked_at > forgotten_at(work, tries, accepted_at):
            seen["forgotten in time"] += 1
            continue
        seen[how] += 1
        seen[work.kind] += 1
        seen["attempts"] += len(tries)
        lost = sum(attempt.how == "killed" for attempt in tries)
        if how not in work.ends and not (how == DEAD and lost >= 3 and "lost" in result):
            faults.append(f"ended as {how} ({result[:100]}), not as {sorted(work.ends)}: {payload}")
        if how == DONE and result != work.result.decode():
            faults.append(f"result {result[:100]!r}: {payload}")
        faults += twice(tries, past.gone, excuses, seen)
        if request in cancelled:
            faults += called_off(cancelled[request], how, tries)
    faults += told_wrongly(accepted, ends, heard)
    faults += over_the_limit([a for found in attempts.values() for a in found], past.limits, excuses)
    return faults, seen


def told_wrongly(accepted, ends, heard):
    """What a producer that waited heard is how its request ended."""
    errors = {DEAD: "!RequestDead", CANCELLED: "!RequestCancelled", EXPIRED: "!RequestExpired"}
    for request, told in heard:
        how, result, _ = ends[request]
        if how != "UnknownRequest" and told != errors.get(how, result):
            yield f"its producer heard {told[:100]}, and it is {how} {result[:100]}: {accepted[request][0]}"


def forgotten_at(work, tries, accepted_at):
    """From when on its result may be gone."""
    if tries and tries[-1].how in {"ok", "failed"} and work.ends <= {DONE, DEAD}:
        return tries[-1].end + tries[-1].kept
    return (tries[-1].start if tries else accepted_at) + LEAST_KEPT_SECONDS


def twice(tries, gone, excuses, seen):
    """Each attempt after the first needs a cause: the one before failed, or its worker was lost."""
    for before, after in pairwise(tries):
        if before.how in {"failed", "forgot", "timed out"} and before.end <= after.leased + SLACK_SECONDS:
            continue
        if gone.get(before.worker, FOR_EVER) <= after.leased + SLACK_SECONDS:
            seen["again after a kill"] += 1
        elif any(begin <= after.leased and before.start <= end for begin, end in excuses):
            seen["again after an outage"] += 1
        else:
            yield f"started again without a cause: {before}, then {after}"


def called_off(call, how, tries):
    began, answered, answer = call
    if answer != "True":
        return
    if how != CANCELLED:
        yield f"cancelled, and ended as {how}: {tries}"
    for attempt in tries:
        if attempt.leased > answered + SLACK_SECONDS:
            yield f"started after it was cancelled ({began}, {answered}): {attempt}"


def over_the_limit(attempts, limits, excuses):
    """At each start, the handlers at work had no more slots than a limit in force since the first of them was leased.

    An attempt whose request was started anew meanwhile had lost its lease, and with it its place.
    """
    events = sorted(
        [(a.start, 1, a) for a in attempts] + [(min(a.end, FOR_EVER), 0, a) for a in attempts if a.end != FOR_EVER],
        key=lambda event: event[:2],
    )
    running = {}
    for at, begins, attempt in events:
        if not begins:
            running.pop(id(attempt), None)
            continue
        running[id(attempt)] = attempt
        used = sum(a.slots for a in running.values())
        since = min(a.leased for a in running.values())
        most = max(limit for begin, end, limit in limits if begin <= at and since <= end)
        if used > most and not any(begin <= at <= end for begin, end in excuses):
            yield f"{used} slots in use at {at}, the limit was {most}: {list(running.values())}"

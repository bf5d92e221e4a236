"""May this be written? One answer for who decides and for who writes, each of what it has just read."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime

from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import Condition, FieldOwner, HpaView
from trimtab_controller.scaler.advice import annotate_command
from trimtab_controller.scaler.parse import ADOPT, KEDA_PAUSED, PAUSED, POLICY

AMBIGUOUS = "AmbiguousSelector"
"""The reason for which `ScalingActive` is false where two HPAs have the same pods."""
LONGEST_MESSAGE = 160
_NUMBER = re.compile(r"\d{1,12}(\.\d+)?", re.ASCII)


def objection(hpa: HpaView, now: float, *, name: str, namespace: str, target: str) -> Reason | None:
    """Why it must not be touched; None when it may be.

    Args:
        now: seconds since the epoch.
        target: kind and name of the workload that it must scale.
    """
    scales, pause = f"{hpa.spec.target_kind} {hpa.spec.target_name}", parse_pause(hpa.paused, now)
    if hpa.deleted or hpa.foreign_owner is not None:
        return Code.LeftAlone(
            what=name, why="it is being deleted" if hpa.deleted else f"it belongs to {hpa.foreign_owner}"
        )
    for condition in hpa.conditions:
        if (condition.type, condition.reason, condition.true) == ("ScalingActive", AMBIGUOUS, False):
            return Code.AmbiguousSelector(message=message(condition))
    if scales != target:
        return Code.OtherTarget(hpa=name, scales=scales, target=target)
    if hpa.holder is not None:
        return Code.Refused(message=refusal(hpa.holder, hpa, name, namespace))
    if pause.lowering and pause.raising:
        command = f"kubectl annotate {hpa.scaler.word.lower()} {name} -n {namespace} {pause.by}-"
        return Code.Paused(why=f"{pause.why}; to resume: {command}")
    return None


def refusal(holder: FieldOwner, hpa: HpaView, name: str, namespace: str) -> str:
    """Return which manager holds the object of this name, and the command that hands it over."""
    if holder.by_hand:
        command = f"kubectl annotate {hpa.scaler.word.lower()} {name} -n {namespace}"
        return (
            f"not steered: {holder.manager} set {holder.field} at {holder.since}, and that stays. "
            f"To hand it back: {command} {POLICY}-"
        )
    return (
        f"not steered: {holder.manager} keeps {holder.field}. Let it ignore {hpa.moved_names} (docs/gitops.md), "
        f"then: {annotate_command(hpa.scaler, name, namespace, f'{POLICY}={ADOPT}')}"
    )


def message(condition: Condition) -> str:
    """What an HPA's controller says in a condition, in one short line."""
    text = " ".join(condition.message.split())
    if len(text) > LONGEST_MESSAGE:
        text = f"{text[:LONGEST_MESSAGE]}..."
    return f"{condition.reason}{f' ({text})' if text else ''}"


@dataclass(frozen=True, slots=True)
class Pause:
    """What must not be done now by a person's word on the HPA or ScaledObject, and why, in words."""

    lowering: bool
    raising: bool
    why: str
    by: str = PAUSED
    """The annotation."""


NOT_PAUSED = Pause(lowering=False, raising=False, why="")


def parse_pause(text: str | None, now: float) -> Pause:
    """Read `trimtab/paused`, or the name of an annotation that pauses KEDA, which holds everything.

    `true` or `all` holds everything, `in` holds lowering (no scaling in), `out` holds raising, `false` or empty nothing.
    A time holds everything until then: RFC 3339 with an offset, or seconds since the epoch. Anything else holds
    everything: a person wanted a pause and wrote it wrong.
    """
    word = "" if text is None else text.strip().lower()
    if word.startswith(KEDA_PAUSED):
        return Pause(lowering=True, raising=True, why=f"paused by {word}", by=word)
    if word in {"", "false", "no", "none"}:
        return NOT_PAUSED
    if word in {"in", "out"}:
        return Pause(lowering=word == "in", raising=word == "out", why=f"paused by trimtab/paused: {word}")
    until = _instant(word)
    if until is not None:
        return Pause(lowering=True, raising=True, why=f"paused until {text}") if now < until else NOT_PAUSED
    if word in {"true", "all", "yes"}:
        return Pause(lowering=True, raising=True, why=f"paused by trimtab/paused: {word}")
    why = f"paused: trimtab/paused {text!r} is none of true, all, in, out, false or a time such as 2026-01-31T18:00:00Z"
    return Pause(lowering=True, raising=True, why=why)


def _instant(word: str) -> float | None:
    """Seconds since the epoch; None for what is no time, or a time without an offset."""
    if _NUMBER.fullmatch(word):
        return float(word)
    try:
        moment = datetime.fromisoformat(word.upper())
    except ValueError:
        return None
    return None if moment.tzinfo is None else moment.timestamp()

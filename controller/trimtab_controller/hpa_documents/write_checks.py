"""Check whether an autoscaler may be written. Planning and writing share these checks, each on its own fresh read."""

import re
import textwrap
from dataclasses import dataclass
from datetime import datetime

from trimtab_controller.hpa_documents.advice import (
    annotate_command,
    can_ignore_fields,
    describe_remedy,
    remove_annotation_command,
)
from trimtab_controller.hpa_documents.parse import (
    ADOPT,
    KEDA_PAUSED,
    PAUSE_SEPARATOR,
    PAUSED,
    POLICY,
    policy_annotation,
)
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import Condition, FieldOwner, HpaView

AMBIGUOUS = "AmbiguousSelector"
"""The reason of the condition `ScalingActive=False` when two HPAs select the same pods."""
MAX_MESSAGE_LENGTH = 160
_MISSING_METRICS_API = re.compile(
    r"the server (?:could not find the requested resource|is currently unable to handle the request) "
    r"\(get \S*?((?:custom\.|external\.)?metrics\.k8s\.io)\b"
)
_NUMBER = re.compile(r"\d{1,12}(\.\d+)?", re.ASCII)


def ownership_objection(hpa: HpaView, now: float, *, name: str, namespace: str, target: str) -> Reason | None:
    """Return why an HPA must not be changed, such as a foreign owner, another manager or a pause; None if it may.

    Args:
        now: seconds since the epoch.
        target: the kind and name of the workload that it must scale.
    """
    scales, pause = f"{hpa.spec.target_kind} {hpa.spec.target_name}", parse_pause(hpa.paused, now)
    if hpa.deleted or hpa.foreign_owner is not None:
        return Code.LeftAlone(
            what=name, why="it is being deleted" if hpa.deleted else f"it belongs to {hpa.foreign_owner}"
        )
    for condition in hpa.conditions:
        if (condition.type, condition.reason, condition.true) == ("ScalingActive", AMBIGUOUS, False):
            return Code.AmbiguousSelector(message=describe_condition(condition))
    if scales != target:
        return Code.OtherTarget(hpa=name, scales=scales, target=target)
    if hpa.holder is not None:
        return Code.Refused(message=describe_holder(hpa.holder, hpa, name, namespace))
    if pause.lowering and pause.raising:
        command = remove_annotation_command(hpa.scaler, name, namespace, pause.by)
        return Code.Paused(why=f"{pause.why}; to resume: {command}")
    return None


def describe_holder(holder: FieldOwner, hpa: HpaView, name: str, namespace: str) -> str:
    """Return which manager holds the object of this name, and the command that hands it over."""
    mark = policy_annotation(hpa)
    command = remove_annotation_command(hpa.scaler, name, namespace, mark)
    if holder.by_hand:
        return (
            f"not steered: {holder.manager} set {holder.field} at {holder.since}, and that stays. "
            f"To hand it back: {command}"
        )
    if mark == POLICY:  # otherwise it says `adopt` already
        command = annotate_command(hpa.scaler, name, namespace, f"{POLICY}={ADOPT}")
    remedy = describe_remedy(holder.manager, hpa.moved_names)
    # A field that leaves a manifest before Trimtab owns it is reset to its default.
    order = "then" if can_ignore_fields(holder.manager) else "but first"
    return f"not steered: {holder.manager} keeps {holder.field}. {remedy}, {order}: {command}"


def describe_condition(condition: Condition) -> str:
    """Format an HPA condition's reason and shortened message as one line."""
    text = _shorten_message(" ".join(condition.message.split()))
    return f"{condition.reason}{f' ({text})' if text else ''}"


def _shorten_message(text: str) -> str:
    """Shorten a Kubernetes error to its cause, which ends a chain of `context: context: cause`. No word is cut."""
    if missing_api := _MISSING_METRICS_API.search(text):
        return f"{missing_api[1]} is unavailable"
    while len(text) > MAX_MESSAGE_LENGTH and ": " in text:
        text = text.partition(": ")[2]
    return textwrap.shorten(text, MAX_MESSAGE_LENGTH, placeholder=" ...", break_on_hyphens=False)


@dataclass(frozen=True, slots=True)
class Pause:
    """Which directions of scaling a user has paused, and the explanation for messages."""

    lowering: bool
    raising: bool
    why: str
    by: str = PAUSED
    """The annotation that causes the pause."""


NOT_PAUSED = Pause(lowering=False, raising=False, why="")


def parse_pause(text: str | None, now: float) -> Pause:
    """Parse the names of KEDA's pause annotations, followed by the value of `trimtab/paused`, into directions.

    `true` or `all` pauses everything, `in` only lowering, and `out` only raising. A time (RFC 3339 with an offset, or
    epoch seconds) pauses everything until then. An invalid value pauses everything, since a pause was intended.
    """
    word = "" if text is None else text.strip().lower()
    if text is not None and word.startswith(KEDA_PAUSED):
        name, _, others = text.strip().partition(PAUSE_SEPARATOR)
        return _add_keda_pause(name.lower(), parse_pause(others, now))
    if word in {"", "false", "no", "none"}:
        return NOT_PAUSED
    if word in {"in", "out"}:
        return Pause(lowering=word == "in", raising=word == "out", why=f"paused by trimtab/paused: {word}")
    until = _parse_time(word)
    if until is not None:
        return Pause(lowering=True, raising=True, why=f"paused until {text}") if now < until else NOT_PAUSED
    if word in {"true", "all", "yes"}:
        return Pause(lowering=True, raising=True, why=f"paused by trimtab/paused: {word}")
    why = f"paused: trimtab/paused {text!r} is none of true, all, in, out, false or a time such as 2026-01-31T18:00:00Z"
    return Pause(lowering=True, raising=True, why=why)


def _add_keda_pause(annotation: str, others: Pause) -> Pause:
    """Combine one of KEDA's annotations with the other pauses. `paused-scale-in` and `-out` block one direction."""
    lowering = others.lowering or not annotation.endswith("-scale-out")
    raising = others.raising or not annotation.endswith("-scale-in")
    why = ", and ".join(filter(None, (f"paused by {annotation}", others.why)))
    return Pause(lowering, raising, why, by=others.by if others.lowering and others.raising else annotation)


def _parse_time(word: str) -> float | None:
    """Parse epoch seconds or an RFC 3339 time with an offset into seconds since the epoch; None if it is neither."""
    if _NUMBER.fullmatch(word):
        return float(word)
    try:
        moment = datetime.fromisoformat(word.upper())
    except ValueError:
        return None
    return None if moment.tzinfo is None else moment.timestamp()

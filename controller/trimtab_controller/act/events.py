"""Post Kubernetes Events about HPAs, deduplicated and rate limited. `kubectl describe hpa` shows them."""

import secrets

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.client import SYSTEM, KubeApi, resource_path
from trimtab_common.terminal import printable
from trimtab_controller.act.write_batch import EVENT
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.snapshot import HpaView

EVENTS_API = "events.k8s.io/v1"
ADOPTED, RESCALED, HELD, RELEASED = "TrimtabAdopted", "TrimtabRescaled", "TrimtabHeld", "TrimtabReleased"
RESTORED, PROTECTED, UNPROTECTED = "TrimtabRestored", "TrimtabProtected", "TrimtabUnprotected"
QUIET_SECONDS = dict.fromkeys((RESTORED, ADOPTED, RESCALED, RELEASED, PROTECTED, UNPROTECTED), 120.0) | {HELD: 3600.0}
"""The time between two identical Events, by reason. The API server deletes an Event after an hour."""
BURST = 10.0
REFILL_PER_SECOND = 1 / 30
"""The rate limit is per object, so that a noisy HPA cannot suppress the Events of others."""
NOTE_LIMIT_BYTES = 1000


class EventRecorder:
    """Posts Events, suppressing repeats and limiting the rate for each object."""

    def __init__(self, kube: KubeApi, identity: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._kube = kube
        self._identity = identity[:128] or "trimtab"
        self._clock = clock
        self._posted: dict[tuple[str, str, str, str], float] = {}
        self._tokens: dict[tuple[str, str], tuple[float, float]] = {}
        """By namespace and name: how many may be posted, as of when."""

    def should_record(self, namespace: str, name: str, reason: str, about: str) -> bool:
        """Return whether an Event is neither a recent duplicate nor over the rate limit. `about` identifies its
        content.
        """
        now = self._clock.monotonic()
        self._posted = {key: at for key, at in self._posted.items() if now - at < QUIET_SECONDS[key[2]]}
        return (namespace, name, reason, about) not in self._posted and self._tokens_left(namespace, name, now) >= 1

    def _tokens_left(self, namespace: str, name: str, now: float) -> float:
        """Return how many Events the rate limit currently allows for one object."""
        tokens, at = self._tokens.get((namespace, name), (BURST, now))
        return min(BURST, tokens + (now - at) * REFILL_PER_SECOND)

    def record(
        self,
        policy: str,
        live: HpaView,
        reason: str,
        note: str,
        deadline: Deadline,
        *,
        about: str = "",
        warns: bool = False,
    ) -> list[Outcome]:
        """Post an Event about an HPA unless it is suppressed, and return the outcome. A failure does not raise.

        Args:
            note: the message.
            about: identifies duplicates; the note by default.
            warns: whether it is a Warning.
        """
        if not self.should_record(live.namespace, live.name, reason, about or note):
            return []
        try:
            self._post(live, reason, note, about=about or note, warns=warns, deadline=deadline)
        except DependencyError as error:
            return [Outcome(policy, EVENT, Result.FAILED, error.message, SYSTEM)]
        return [Outcome(policy, EVENT, Result.DONE, reason)]

    def _post(self, live: HpaView, reason: str, note: str, *, about: str, warns: bool, deadline: Deadline) -> None:
        """Create the Event in the API server, and count it against the rate limit even if that fails."""
        now, place = self._clock.monotonic(), (live.namespace, live.name)
        self._posted[*place, reason, about] = now
        self._tokens = {key: self._tokens[key] for key in self._tokens if self._tokens_left(*key, now) < BURST}
        self._tokens[place] = (
            self._tokens_left(*place, now) - 1,
            now,
        )  # also when it fails: a server in trouble is not asked more often
        regarding = {
            "apiVersion": live.scaler.api,
            "kind": live.scaler.kind,
            "namespace": live.namespace,
            "name": live.name,
        }
        event = {
            "apiVersion": EVENTS_API,
            "kind": "Event",
            "metadata": {"name": f"{live.name[:200].rstrip('.-')}.{secrets.token_hex(8)}", "namespace": live.namespace},
            "eventTime": self._clock.now().strftime("%Y-%m-%dT%H:%M:%S.%fZ"),  # six digits, or the server refuses
            "reportingController": "trimtab",
            "reportingInstance": self._identity,
            "action": reason.removeprefix("Trimtab"),
            "reason": reason,
            "type": "Warning" if warns else "Normal",
            "regarding": {**regarding, **({"uid": live.uid} if live.uid else {})},
            "note": printable(note).encode()[:NOTE_LIMIT_BYTES].decode(errors="ignore"),
        }
        self._kube.create(resource_path(EVENTS_API, "events", live.namespace), event, deadline=deadline)

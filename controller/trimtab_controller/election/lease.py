"""Leader election through a coordination.k8s.io Lease, in a thread of its own.

The Kubernetes library's elector has no timeouts, and can keep acting after its lease has expired. Here, leadership ends
by the monotonic clock alone, so a hanging API server cannot extend it. Another replica takes over only after it has
seen the Lease unchanged for its whole duration, so clock skew elects no second leader. Redis rejects the writes of a
paused former leader by their epoch.
"""

import random
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, DependencyError, NotFound
from trimtab_common.kubernetes.client import KubeApi, resource_path
from trimtab_controller.election.protocol import Leader
from trimtab_controller.model.fence import Fence

API = "coordination.k8s.io/v1"
NAME = "trimtab-controller"
EPOCH_ZERO = 1_577_836_800
"""2020-01-01. A new Lease starts its epoch at the seconds since then, so a recreated one stays above the epochs that
Redis has seen. An int32 holds that until 2088.
"""


@dataclass(frozen=True, slots=True)
class Timing:
    """Lease timing in seconds. A holder that cannot renew stops after `renew`, and others take over after `lease`."""

    lease: float = 15.0
    renew: float = 10.0
    retry: float = 2.0


class LeaseLeader(Leader):
    """A leader elected through the Lease `namespace/name`. `identity` must be unique to this replica."""

    def __init__(
        self,
        kube: KubeApi,
        *,
        namespace: str,
        identity: str,
        name: str = NAME,
        timing: Timing | None = None,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._kube = kube
        self._collection = resource_path(API, "leases", namespace)
        self._path = resource_path(API, "leases", namespace, name)
        self._metadata = {"name": name, "namespace": namespace}
        self._identity = identity
        self._timing = timing or Timing()
        self._clock = clock
        self._wake = clock.event()
        self._started = False
        self._finished = clock.event()
        # The elector's thread writes these; `fence` reads (epoch, until) as one tuple, which needs no lock.
        self._held: tuple[int, float] | None = None
        self._seen: tuple[str, float] | None = None  # resourceVersion of another's Lease, and since when we see it
        self._status = "has not competed yet"

    def start(self) -> None:
        """Start competing for the Lease in a background thread."""
        self._started = True
        self._clock.start_thread(self._run, "trimtab-lease")

    def stop(self) -> None:
        """Stop leading, and wait briefly for the Lease to be released."""
        self._wake.set()
        if self._started:
            self._finished.wait(self._timing.renew)

    def is_leader(self) -> bool:
        """Return whether this replica holds an unexpired Lease."""
        held = self._held
        return held is not None and not self._wake.is_set() and self._clock.monotonic() < held[1]

    def fence(self) -> Fence | None:
        """Return this replica's fencing token, or None if it does not lead."""
        held = self._held
        if held is None or not self.is_leader():
            return None
        epoch = held[0]
        return Fence(epoch, lambda: self.is_leader() and self._held is not None and self._held[0] == epoch)

    def status(self) -> str:
        """Describe this replica's leadership in one line, for logs and `trimtab status`."""
        if self._wake.is_set():
            return "stopped"
        held = self._held
        return f"leads as {self._identity}, epoch {held[0]}" if held and self.is_leader() else self._status

    def _run(self) -> None:
        """Compete for the Lease at jittered intervals until stopped, then release it."""
        while not self._wake.is_set():
            try:
                self._compete()
            except DependencyError as error:
                self._status = f"cannot reach the Lease: {error}"
            except Exception as error:  # noqa: BLE001 - an elector that died would leave no leader
                self._status = f"cannot read the Lease: {type(error).__name__}: {error}"
            pause = self._timing.retry * random.uniform(0.8, 1.2)  # noqa: S311 - spreads replicas, no secret
            self._wake.wait(pause)
        try:
            self._release()
        finally:
            self._finished.set()

    def _compete(self) -> None:
        """Read the Lease once, and renew it if it is ours, or acquire it if it is free or has expired."""
        deadline = Deadline.after(self._timing.renew / 2.5, self._clock)
        asked_at = self._clock.monotonic()  # leadership counts from before the request
        try:
            lease = self._kube.get(self._path, deadline=deadline)
        except NotFound:
            self._create(asked_at, deadline)
            return
        spec = lease.get("spec") or {}
        holder = spec.get("holderIdentity") or ""
        epoch = int(spec.get("leaseTransitions") or 0)
        held = self._held
        if held is not None and holder == self._identity and held[0] == epoch:
            self._write(lease, epoch, deadline)
            self._hold(epoch, asked_at)
            return
        self._held = None
        if holder and holder != self._identity and not self._expired(lease):
            self._status = f"waits, {holder} leads"
            return
        self._write(lease, max(epoch + 1, 1), deadline, acquired=True)
        self._hold(max(epoch + 1, 1), asked_at)

    def _create(self, asked_at: float, deadline: Deadline) -> None:
        """Create the missing Lease with this replica as its holder, unless another replica is faster."""
        self._held = None
        epoch = first_epoch(self._clock)
        spec = self._spec(epoch)
        spec["acquireTime"] = spec["renewTime"]
        body = {"apiVersion": API, "kind": "Lease", "metadata": self._metadata, "spec": spec}
        try:
            self._kube.create(self._collection, body, deadline=deadline)
        except Conflict:
            self._status = "waits, another replica was faster"
            return
        self._hold(epoch, asked_at)

    def _write(self, lease: dict[str, Any], epoch: int, deadline: Deadline, *, acquired: bool = False) -> None:
        """Write this replica into the Lease. The resourceVersion makes one of two concurrent writes fail."""
        spec = {**(lease.get("spec") or {}), **self._spec(epoch)}
        if acquired:
            spec["acquireTime"] = spec["renewTime"]
        try:
            self._kube.replace(self._path, {**lease, "spec": spec}, deadline=deadline)
        except Conflict:
            self._held = None
            self._seen = None
            raise

    def _spec(self, epoch: int) -> dict[str, Any]:
        """Return the Lease spec that names this replica as the holder, renewed now."""
        return {
            "holderIdentity": self._identity,
            "leaseDurationSeconds": max(1, round(self._timing.lease)),
            "renewTime": micro_time(self._clock.now()),
            "leaseTransitions": epoch,
        }

    def _hold(self, epoch: int, asked_at: float) -> None:
        """Record that this replica leads until the renewal deadline, counted from before the request."""
        self._seen = None
        self._held = (epoch, asked_at + self._timing.renew)

    def _expired(self, lease: dict[str, Any]) -> bool:
        """Return whether another holder's Lease has been unchanged for its whole duration, by this replica's clock."""
        version = str((lease.get("metadata") or {}).get("resourceVersion", ""))
        if self._seen is None or self._seen[0] != version:
            self._seen = (version, self._clock.monotonic())
            return False
        duration = (lease.get("spec") or {}).get("leaseDurationSeconds") or self._timing.lease
        return self._clock.monotonic() - self._seen[1] >= float(duration)

    def _release(self) -> None:
        """Clear the Lease's holder if it is ours, so that another replica takes over at once."""
        held, self._held = self._held, None
        if held is None:
            return
        deadline = Deadline.after(self._timing.renew / 2.5, self._clock)
        try:
            lease = self._kube.get(self._path, deadline=deadline)
            spec = lease.get("spec") or {}
            if spec.get("holderIdentity") == self._identity and spec.get("leaseTransitions") == held[0]:
                released = {**spec, "holderIdentity": "", "renewTime": micro_time(self._clock.now())}
                self._kube.replace(self._path, {**lease, "spec": released}, deadline=deadline)
        except DependencyError:
            return  # it expires by itself


def first_epoch(clock: Clock) -> int:
    """Return the epoch for a newly created Lease, which is higher than any earlier Lease's."""
    return int(clock.time()) - EPOCH_ZERO


def micro_time(at: datetime) -> str:
    """Format a time as Kubernetes' MicroTime, which needs exactly six fractional digits."""
    return at.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")

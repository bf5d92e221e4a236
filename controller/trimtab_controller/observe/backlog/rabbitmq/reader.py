"""Keep each policy's backlog in RabbitMQ under observation."""

from collections.abc import Collection, Hashable, Sequence
from pathlib import Path
from typing import override

from trimtab._clock import Clock
from trimtab_common.errors import Denied, DependencyError, NotFound, Rejected, TimedOut, Unreachable
from trimtab_common.policy.base import Backlog
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.clients.external_redis import read_url
from trimtab_controller.model.snapshot import Known, QueueView
from trimtab_controller.model.state import retain_only
from trimtab_controller.model.worker_reports import WorkerReports
from trimtab_controller.observe.backlog.rabbitmq.address import Address
from trimtab_controller.observe.backlog.rabbitmq.api import SYSTEM, Figures, ManagementApi
from trimtab_controller.observe.backlog.rabbitmq.follower import BacklogFollower
from trimtab_controller.observe.external_queue import ExternalQueue, PerServerReader


class RabbitMqBacklogReader(PerServerReader[Backlog]):
    """The reader of backlogs in RabbitMQ. A queue outlives its messages, so a missing one is an error."""

    system = "backlog"

    def __init__(self, patience_seconds: float, clock: Clock) -> None:
        super().__init__(patience_seconds, clock)
        self._apis: dict[Hashable, ManagementApi] = {}
        self._followers: dict[str, BacklogFollower] = {}

    @override
    def retain_only(self, kept: Collection[str]) -> None:
        retain_only(kept, self._followers)

    @override
    def close(self) -> None:
        while self._apis:
            self._apis.popitem()[1].close()

    @override
    def _queue_of(self, policy: LoadPolicy) -> Backlog | None:
        return policy.spec.backlog

    @override
    def _describe(self, queue: Backlog) -> str:
        return f"the RabbitMQ queue {', '.join(queue.names)}"

    @override
    def _advise_on_outage(self, queue: Backlog) -> str:
        advice = f"check that the management API, usually on port 15672, is reachable at the URL in {queue.urlFile}"
        api = self._apis.get(self._server_of(queue))
        may_lack_ca = api is not None and api.address.uses_tls and queue.caFile is None
        return f"{advice}; for a private CA, set caFile" if may_lack_ca else advice

    @override
    def _server_of(self, queue: Backlog) -> Hashable:
        return queue.urlFile, queue.caFile

    @override
    def _read_server(
        self, queues: Sequence[tuple[LoadPolicy, Backlog]], at: float, *, measures_flow: bool
    ) -> dict[str, ExternalQueue]:
        api = self._connect(queues[0][1])
        results = {}
        for index, (policy, backlog) in enumerate(queues):
            try:
                results[policy.key] = self._read(api, policy, backlog, at) if measures_flow else _count(api, backlog)
            except DependencyError as error:
                if _affects_every_queue(error):
                    return results | {each.key: self._unreadable(each, its, error) for each, its in queues[index:]}
                results[policy.key] = self._unreadable(policy, backlog, error)
        return results

    def _connect(self, backlog: Backlog) -> ManagementApi:
        """Return the client of a backlog's broker, which is replaced if the file holds another URL."""
        address = _read_address(backlog)
        server = self._server_of(backlog)
        api = self._apis.get(server)
        if api is not None and api.address == address:
            return api
        if api is not None:
            api.close()
        api = self._apis[server] = ManagementApi(address, backlog.caFile, self._clock)
        return api

    def _read(self, api: ManagementApi, policy: LoadPolicy, backlog: Backlog, at: float) -> ExternalQueue:
        """Read a backlog at Unix time `at`, and compare it with the previous reading."""
        queues = {name: _read_existing_queue(api, name) for name in backlog.names}
        delay_queues = _read_delay_queues(api, backlog)
        follower = self._followers.get(policy.key)
        if follower is None or follower.backlog != backlog:
            follower = self._followers[policy.key] = BacklogFollower(backlog)
        view = follower.follow(queues, delay_queues, at)
        consumers = [figures.consumers for figures in queues.values() if figures.consumers is not None]
        # A worker consumes from each of its queues, so a sum would count it several times.
        workers = WorkerReports(consumers=max(consumers, default=None))
        warnings = {"backlog acknowledgement": view.why_running_unknown} if view.why_running_unknown else {}
        return ExternalQueue(_as_jobs(view.waiting), backlog=view, workers=workers, warnings=warnings)


def _read_address(backlog: Backlog) -> Address:
    """Read the address from `urlFile`, and check that `caFile` can be used with it."""
    try:
        address = Address.parse(read_url(backlog, SYSTEM))
    except ValueError as error:
        raise Rejected(SYSTEM, f"urlFile {backlog.urlFile}: {error}") from None
    if backlog.caFile is not None and not address.uses_tls:
        raise Rejected(SYSTEM, f"caFile is set, so the URL in {backlog.urlFile} must begin with https")
    if backlog.caFile is not None and not Path(backlog.caFile).is_file():
        raise Rejected(SYSTEM, f"caFile {backlog.caFile} is not a file; mount the certificates at that path")
    return address


def _read_existing_queue(api: ManagementApi, name: str) -> Figures:
    figures = api.read_queue(name)
    if figures is None:
        raise NotFound(SYSTEM, api.explain_missing(name))
    return figures


def _read_delay_queues(api: ManagementApi, backlog: Backlog) -> list[Figures]:
    """Read the queues in which Dramatiq keeps delayed messages and retries, as far as it has declared them."""
    if backlog.kind != "dramatiq":
        return []
    return [figures for name in backlog.names if (figures := api.read_queue(f"{name}.DQ")) is not None]


def _count(api: ManagementApi, backlog: Backlog) -> ExternalQueue:
    """Count the ready messages between ticks. A missing queue has none, and the next tick explains it."""
    queues = [api.read_queue(name) for name in backlog.names]
    return ExternalQueue(_as_jobs(sum(figures.ready for figures in queues if figures is not None)))


def _as_jobs(waiting: int) -> Known[QueueView]:
    return Known(QueueView(waiting, 0, in_list=waiting))


def _affects_every_queue(error: DependencyError) -> bool:
    """Return whether further requests would fail in the same way, and perhaps take as long."""
    return isinstance(error, TimedOut | Denied) or (isinstance(error, Unreachable) and not error.server_answered)

"""The promises to users. Each check takes what a run has recorded, and describes every violation."""

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus

from lab.soak.faults import KINDS
from lab.soak.plan import Fault
from lab.soak.traffic import PATIENCE_SECONDS, Call

RECOVERY_SECONDS = 15.0
"""How long a fault's effects may outlast it. A killed gateway's jobs start again after 10 s."""
BACKLOG_FACTOR = 2
"""Jobs get about half of the capacity, so they take this many seconds to make up for each that a fault has cost."""
PROMISED_RUNS = 5
"""The runs that docs/jobs-reference.md promises before errors or crashes end a job."""
MIN_SHARE_CALLS = 20
"""With fewer requests during a fault, the few that detect it could exceed the faulty server's share."""

_COUNTS = re.compile(
    r"trimtab_gateway_(buffered_bytes|waiting_requests|server_in_flight_requests|server_slots_in_use"
    r'|job_queue_paused|job_storage_full|jobs(?=\{.*"(queued|waiting|running)"))\b'
)


@dataclass
class Episode:
    """A fault as it ran, with the log line or metric that named it."""

    fault: Fault
    started_at: float
    ended_at: float = math.inf
    evidence: str = ""
    servers: list[str] = field(default_factory=list)

    @property
    def breaks_servers(self) -> bool:
        """Whether this fault can fail a run on a model server."""
        return KINDS[self.fault.kind].scope in ("server", "service") or self.fault.kind == "node-lost"

    def excuses(self, call: Call) -> bool:
        """Return whether this fault may have failed or delayed the call."""
        due_at = min(call.ended_at or math.inf, call.started_at + PATIENCE_SECONDS)
        if due_at < self.started_at or call.started_at > self.ended_at + RECOVERY_SECONDS:
            return False
        is_same_service = call.service == self.fault.service.name
        return {
            "none": False,
            "server": any(address in self.servers for address in call.receipt.servers),
            "tenant": is_same_service and call.is_stored and call.tenant == self.fault.tenant,
            "service": is_same_service,
            "jobs": call.is_stored or call.kind == "task",  # gateways share the ids of tasks through Redis
            "all": True,
        }[KINDS[self.fault.kind].scope]

    def backlog_seconds(self, call: Call) -> float:
        """Return how long a job may wait behind the work that this fault has added or held up."""
        is_affected = call.service == self.fault.service.name or KINDS[self.fault.kind].scope in ("jobs", "all")
        if not (call.is_stored and is_affected) or self.started_at > (call.ended_at or math.inf):
            return 0.0
        return BACKLOG_FACTOR * (self.ended_at - self.started_at)


def misdelivered(calls: Iterable[Call]) -> list[str]:
    """Find responses that belong to another call, service or tenant, and results that another tenant could read."""
    return [
        str(call)
        for call in calls
        if call.is_leaked
        or set(re.findall(r"token-\d+", call.response)) - {call.token}
        or set(re.findall(r'"served": "(.*?)"', call.response)) - {f"{call.service}/{call.tenant}"}
    ]


def lost_jobs(calls: Iterable[Call], episodes: Sequence[Episode] = ()) -> list[str]:
    """Find accepted jobs and batch lines that have not ended with their own result. No single fault excuses that."""
    return [str(call) for call in calls if call.location and not (_has_result(call) or _looks_harmful(call, episodes))]


def _looks_harmful(call: Call, episodes: Sequence[Episode]) -> bool:
    """Return whether a job ended because servers broke twice while it used up its runs, as if it had broken them."""
    breakages = sum(each.breaks_servers and each.excuses(call) for each in episodes)
    has_last_response = f'"{call.token}"' in call.response
    return breakages > 1 and len(call.receipt.servers) >= PROMISED_RUNS and has_last_response


def bystanders(calls: Iterable[Call], episodes: Sequence[Episode]) -> list[Call]:
    """Return the calls that must succeed in time, because no fault concerned them."""
    return [call for call in calls if call.kind != "impatient" and not any(each.excuses(call) for each in episodes)]


def failed_or_late(calls: Iterable[Call], episodes: Sequence[Episode] = ()) -> list[str]:
    """Find calls that did not get their result within the SLO. A batch has its own window of a day."""

    def is_late(call: Call) -> bool:
        allowed_seconds = PATIENCE_SECONDS + sum(each.backlog_seconds(call) for each in episodes)
        return call.kind != "batch" and (call.ended_at or math.inf) - call.started_at > allowed_seconds

    return [str(call) for call in calls if not _has_result(call) or is_late(call)]


def overused_servers(calls: Sequence[Call], episodes: Iterable[Episode]) -> list[str]:
    """Find faulty servers that have failed more of their service's requests than round robin would have sent them."""
    violations = []
    for episode in (each for each in episodes if KINDS[each.fault.kind].scope == "server"):
        service = episode.fault.service
        requests = [
            call
            for call in calls
            if call.service == service.name
            and not call.is_stored
            and episode.started_at < call.started_at < episode.ended_at
        ]
        failed = sum(episode.excuses(call) and not _has_result(call) for call in requests)
        if failed > max(len(requests), MIN_SHARE_CALLS) / service.replicas:
            violations.append(f"{episode.fault}: {failed} of {len(requests)} requests failed on that server")
    return violations


def leftover_counts(samples: dict[str, list[str]], urls: Iterable[str]) -> list[str]:
    """Find counts of open work among the samples that are not zero. Missing metrics are a violation too."""
    missing = [f"no metrics at {url}" for url in urls if not samples.get(url)]
    return missing + [line for lines in samples.values() for line in lines if _COUNTS.match(line)]


def unnamed_faults(episodes: Iterable[Episode]) -> list[str]:
    """Find lasting faults that no log line or metric has named."""
    return [str(each.fault) for each in episodes if KINDS[each.fault.kind].evidence and not each.evidence]


def tracebacks(log_lines: Iterable[str]) -> list[str]:
    """Find unexpected exceptions in the product's logs."""
    return [line for line in log_lines if "Traceback (most recent" in line or '"exception":' in line]


def _has_result(call: Call) -> bool:
    if call.kind == "cancelled job" and call.location and call.status in (HTTPStatus.GONE, HTTPStatus.NOT_FOUND):
        return True  # DELETE erases a job that has already ended
    if f'"{call.token}"' not in call.response:
        return False
    if call.is_poison:
        return call.status == HTTPStatus.INTERNAL_SERVER_ERROR
    is_whole = call.receipt.is_done and call.is_padded == ('"(padding)"' in call.response)
    return call.status == HTTPStatus.OK and is_whole and (call.kind != "stream" or "[DONE]" in call.response)

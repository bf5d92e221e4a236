"""The names of the Redis keys. All keys of a policy are in one hash slot, with `{namespace/name}` as the hash tag."""

from dataclasses import dataclass

FAILURE_REPORT_SECONDS = 30.0
"""A client's row in `Keys.inflight` reports an endpoint's failures (field "e") for this long after the last one."""
WANTED_SECONDS = 60
"""TTL of a wake request in `Keys.wanted`. Clients that wait longer repeat it."""
ADMISSION_GAUGE_SECONDS = 5.0
"""Age from which the gauges in `Keys.admission_counters` mean 0. Gateways with requests refresh them every second."""
JOBS_QUEUE = "http_jobs"
"""The name of the request queue that holds the jobs submitted over HTTP."""


def policy_index_key(namespace: str) -> str:
    """Return the key of the sorted set that lists a namespace's policies with a ranking, by name.

    A score is the Unix time at which the policy's ranking expires. A negative score marks a policy that was removed,
    and is minus the Unix time of the removal.
    """
    return f"trimtab:{{{namespace}}}:policies"


@dataclass(frozen=True, slots=True)
class Keys:
    """The Redis keys of one policy, which is identified as `namespace/name`."""

    policy: str

    def _key(self, suffix: str) -> str:
        """Return the policy's Redis key with this suffix."""
        return f"trimtab:{{{self.policy}}}:{suffix}"

    @property
    def ranking(self) -> str:
        """Key of the ranking document (JSON string). It is replaced as a whole, and expires after the last-good
        time.
        """
        return self._key("ranking")

    @property
    def weights(self) -> str:
        """Key of the sorted set of endpoints by weight. `ZREVRANGE key 0 0` returns the best endpoint."""
        return self._key("weights")

    @property
    def limit(self) -> str:
        """Key of the fleet-wide concurrency limit (integer string)."""
        return self._key("limit")

    @property
    def overloaded(self) -> str:
        """Key of the overload signal: seconds to serve the backlog, or `unknown`. Absent while scaling is possible."""
        return self._key("overloaded")

    @property
    def fence(self) -> str:
        """Key of the fencing hash: `epoch` and `seq` of the newest accepted publish. It never expires."""
        return self._key("fence")

    @property
    def state(self) -> str:
        """Key of the controller's private state for the policy (JSON string). Its format may change in any version."""
        return self._key("state")

    @property
    def changed(self) -> str:
        """Pub/sub channel that announces the new `seq` after each publish."""
        return self._key("changed")

    @property
    def inflight(self) -> str:
        """Key of the hash in which each client's heartbeat stores its in-flight counts by endpoint.

        A gateway repeats the load of a server with data-parallel ranks under `ENDPOINT#RANK`, rank by rank.
        """
        return self._key("inflight")

    @property
    def wanted(self) -> str:
        """Key of the wake request: the Unix time at which a client last waited for a server. See `WANTED_SECONDS`."""
        return self._key("wanted")

    @property
    def prefixes(self) -> str:
        """Key of the capped stream in which clients record which server got which prompt, as keyed hashes."""
        return self._key("prefixes")

    @property
    def prefix_salt(self) -> str:
        """Key of the random salt (string) from which clients derive the key of those hashes."""
        return self._key("prefixes:salt")

    @property
    def prefixes_changed(self) -> str:
        """Pub/sub channel on which a client announces that it has added to `prefixes`."""
        return self._key("prefixes:changed")

    @property
    def models(self) -> str:
        """Key of the model names that gateways last found on the servers (JSON list), for a service scaled to zero."""
        return self._key("models")

    @property
    def bindings(self) -> str:
        """Key of the servers that hold the gateways' sessions, tasks and files (hash). Older ones are at `KEY:old`."""
        return self._key("bindings")

    @property
    def admission(self) -> str:
        """Key of the hash in which each gateway stores the permits that it holds and those that it waits for."""
        return self._key("admission")

    @property
    def admission_changed(self) -> str:
        """Pub/sub channel on which a gateway announces that a permit has become free."""
        return self._key("admission:changed")

    def admission_lease(self, digest: str) -> str:
        """Return the key that names the gateway at which a request uses the worker's lease with this digest."""
        return self._key(f"admission:lease:{digest}")

    @property
    def admission_counters(self) -> str:
        """Key of the hash with all gateways' admission totals. It is absent until the first request.

        Counters, which are missing while 0: `arrived` (requests, without client retries that are marked as such),
        `admitted` (sent to a server), `refused` (answered by the gateway, or abandoned while waiting) and `late`
        (missed the SLO only because of their wait). `since` is the Unix time in ms at which counting began.
        Gauges: `waiting` and `in_flight`, as of the Unix time `at` in ms.

        LLM requests with a negative priority are in none of those. They have the counters `low_priority_admitted` and
        `low_priority_prefill_bytes` (their uncached prompt bytes), and the gauges `low_priority_waiting` and
        `low_priority_in_flight`. The counter `prefill_bytes` has the uncached prompt bytes of the other admitted
        requests.

        Jobs, and workers' requests with a verified lease, are in no field, because their queues count them.
        """
        return self._key("admission:counters")

    @property
    def traffic(self) -> str:
        """Key of the hash in which all gateways report the service's inference requests and jobs.

        Totals since the Unix time `since` in ms, which are missing while 0: `arrivals`, `completions`, `failures`,
        `refusals`, `returned_jobs`, `late`, `busy_seconds` and `completed_seconds`. `at` is the time of the last write.
        Each gateway has the field `gateway:ID`, with its id in `inflight`: the time in ms by which its next report is
        due, a space, and its open work as JSON with the version `v`.
        """
        return self._key("traffic")

    def queue(self, name: str) -> QueueKeys:
        """Return the keys of the request queue `name`."""
        return QueueKeys(self._key(f"queue:{name}"))

    def queue_limit(self, name: str) -> str:
        """Return the key of the concurrency limit that the workers of the request queue `name` obey.

        `JOBS_QUEUE` has its own, because the gateway's admission control already applies the policy's to its jobs.
        """
        return f"{self.queue(name).prefix}:limit" if name == JOBS_QUEUE else self.limit


FORM = 3
"""Version of the storage format of a queue's backlog and leases.

It is part of their keys, so that no release takes requests that it cannot read. `trimtab.queue.migration` converts
formats 1 and 2, which used unversioned keys.
"""


@dataclass(frozen=True, slots=True)
class QueueKeys:
    """The Redis keys of one request queue. docs/queue-protocol.md describes their contents.

    Keys that contain the format version belong to that format; all formats share the others.
    """

    prefix: str

    def _versioned_key(self, suffix: str) -> str:
        """Return the queue's key with this suffix for the current storage format."""
        return f"{self.prefix}:{FORM}:{suffix}"

    @property
    def waiting(self) -> str:
        """Key of the backlog: a sorted set of request ids, scored by enqueue time (µs) minus the priority's head
        start.
        """
        return self._versioned_key("waiting")

    @property
    def leases(self) -> str:
        """Key of the requests in flight: a sorted set of leases, scored by expiry (ms)."""
        return self._versioned_key("leases")

    @property
    def requests(self) -> str:
        """Key of the hash of payloads by request id, kept until the request ends or its dead letter is purged."""
        return f"{self.prefix}:requests"

    @property
    def counters(self) -> str:
        """Key of the hash that `Counters` parses. Its `default_limit` field applies once the limit has expired."""
        return f"{self.prefix}:counters"

    @property
    def wake(self) -> str:
        """Key of the list, of at most one element, on which idle workers block."""
        return self._versioned_key("wake")

    @property
    def delayed(self) -> str:
        """Key of the requests that await a retry: a sorted set of ids, scored by retry time (ms)."""
        return self._versioned_key("delayed")

    @property
    def deadlines(self) -> str:
        """Key of the queued requests that have a deadline: a sorted set of ids, scored by deadline (ms)."""
        return self._versioned_key("deadlines")

    @property
    def records(self) -> str:
        """Key of the hash of queued requests' attributes by id. Requests with default attributes have no entry."""
        return self._versioned_key("records")

    @property
    def due(self) -> str:
        """Key of the backlog of deferred requests: a sorted set of ids, scored by when the result is due (ms)."""
        return self._versioned_key("due")

    @property
    def dead(self) -> str:
        """Key of the dead letters: a sorted set of ids, scored by the time of the final failure (ms)."""
        return f"{self.prefix}:dead"

    @property
    def reasons(self) -> str:
        """Key of the hash of dead letters by id: `attempts:cost:priority:digest:most:ends_ms`, a newline, the
        reason.
        """
        return f"{self.prefix}:reasons"

    @property
    def lanes(self) -> str:
        """Key of the names of the lanes: a sorted set, scored by the time of their last start (µs)."""
        return self._versioned_key("lanes")

    @property
    def lane_of(self) -> str:
        """Key of the hash of unfinished requests' lanes by id."""
        return self._versioned_key("lane_of")

    @property
    def notes(self) -> str:
        """Key of the hash of what a gateway has noted about unfinished requests' failures, by id."""
        return self._versioned_key("notes")

    @property
    def paused(self) -> str:
        """Key of the hash that holds the `reason` of a pause."""
        return f"{self.prefix}:paused"

    @property
    def outage(self) -> str:
        """Key of the hash that holds the `reason` for which a gateway is holding jobs back."""
        return f"{self.prefix}:outage"

    @property
    def places(self) -> str:
        """Key of the hash with the scripts' own state: the leases' extra cost, and the results' current hash."""
        return self._versioned_key("places")

    @property
    def gateway_slots(self) -> str:
        """Key of the number of the limit's slots that gateways have reserved, which workers must leave free."""
        return f"{self.prefix}:gateway_slots"

    @property
    def waited(self) -> str:
        """Key of the set of request ids for whose results a caller is waiting."""
        return self._versioned_key("waited")

    @property
    def called_off(self) -> str:
        """Key of the set of leases whose requests were cancelled."""
        return self._versioned_key("called_off")

    @property
    def results(self) -> str:
        """Key of the set that names the result hashes, each of which is stored at this key plus `:name`.

        A hash maps request ids to `state digest stamp attempts enqueued_us finished_us`, a newline, and the result or
        reason. Results with the same TTL alternate between two hashes, named `ttl_ms:0` and `ttl_ms:1`. Those of
        deferred requests are in hashes named `until:expiry_ms`.
        """
        return self._versioned_key("results")

    @property
    def needed(self) -> str:
        """Key of the due times (ms) of deferred requests whose priority moves them forward: a sorted set of ids."""
        return self._versioned_key("needed")

    @property
    def overflow(self) -> str:
        """Key of the hash whose field `bytes` says how much results have grown Redis since it reached `maxmemory`."""
        return self._versioned_key("overflow")

    @property
    def followed(self) -> str:
        """Key of the set of request ids that the scripts move to `ended` when their request ends in any way."""
        return f"{self.prefix}:followed"

    @property
    def ended(self) -> str:
        """Key of the set of followed requests that have ended. Whoever follows them removes the ids."""
        return f"{self.prefix}:ended"

    @property
    def waiters(self) -> str:
        """Prefix of the channels (plus `:id`) that announce the end of an awaited request."""
        return f"{self.prefix}:waiters"

    @property
    def cancelled(self) -> str:
        """Pub/sub channel that announces the id of each request that is cancelled while in flight."""
        return f"{self.prefix}:cancelled"

    @property
    def busy(self) -> tuple[str, ...]:
        """Keys of which at least one exists whenever the queue holds work."""
        return self.waiting, self.leases, self.delayed, self.due

    def script_keys(self, limit: str) -> tuple[str, ...]:
        """Return the KEYS argument of the queue's Lua scripts, given the key of the policy's limit.

        The scripts derive all other keys from the prefix, because each argument costs Redis time.
        """
        return self.prefix, limit

"""Maintain each namespace's index of policies with a ranking, from which gateways discover their services.

On a cluster, an index is in another hash slot than its policies' keys, so it is written after the publishes and is not
fenced. Every tick rewrites the entries of the policies that it has published, with one command per namespace, which
also repairs the index after a lost write or after Redis has lost its data.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

import redis

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import policy_index_key
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_controller.clients.redis import SYSTEM, redis_errors, translate_redis_error
from trimtab_controller.model.outcome import Outcome, Result

INDEX = "index"
RETENTION_SECONDS = 86400.0
"""How long removed and expired entries stay, so that a gateway that was cut off from Redis still learns of them."""
PRUNE_EVERY_SECONDS = 3600.0
"""The time between two prunings of one index. Pruning on every tick would double the commands."""


class PolicyIndex:
    """Lists the policies that this replica publishes, and marks those as removed that it no longer should.

    A policy that is removed while no controller runs is not marked. Its entry expires with its ranking.
    """

    def __init__(self, client: redis.Redis, clock: Clock = SYSTEM_CLOCK) -> None:
        self._client = client
        self._clock = clock
        self._listed: set[str] = set()
        self._pruned_at: dict[str, float] = {}
        self.pending_removals: frozenset[str] = frozenset()
        """The keys of the listed policies that are still to be marked as removed."""

    def update_policies(self, policies: Iterable[LoadPolicy], stopped: Collection[str]) -> None:
        """Determine which listed policies no longer have a ranking.

        Args:
            policies: all policies in force, including those of other shards.
            stopped: the keys of invalid policies. An empty key is an unparsable file, which may hold any policy.
        """
        has_ranking = {p.key: p.spec.routing is not None and p.spec.mode is Mode.ENFORCE for p in policies}
        self.pending_removals = frozenset(
            key for key in tuple(self._listed) if not has_ranking.get(key, key in stopped or "" in stopped)
        )

    def write(self, expiries: Mapping[str, float]) -> list[Outcome]:
        """Store when these policies' rankings expire, and mark the pending removals. Return only the failures.

        Raises:
            DependencyError: Redis did not answer.
        """
        now = self._clock.time()
        removals = self.pending_removals
        scores: dict[str, dict[str, float]] = defaultdict(dict)
        for policy, score in {**expiries, **dict.fromkeys(removals, -now)}.items():
            namespace, _, name = policy.partition("/")
            scores[namespace][name] = score
        self._listed.update(expiries)  # a write whose reply is lost may have been made
        failures = []
        for namespace, reply in zip(scores, self._send(scores, now), strict=True):
            policies = {f"{namespace}/{name}" for name in scores[namespace]}
            if isinstance(reply, Exception):
                error = translate_redis_error(reply).message
                detail = f"{policy_index_key(namespace)} was not updated, so gateways may miss policy changes: {error}"
                failures += [Outcome(policy, INDEX, Result.FAILED, detail, SYSTEM) for policy in sorted(policies)]
            elif marked := policies & removals:
                self._listed -= marked
                self.pending_removals -= marked
        return failures

    def _send(self, scores: Mapping[str, Mapping[str, float]], now: float) -> list[object]:
        """Write each namespace's scores and prune the indexes that are due; return one reply per namespace."""
        pipeline = self._client.pipeline(transaction=False)
        for namespace, members in scores.items():
            pipeline.zadd(policy_index_key(namespace), members)
        oldest_kept = now - RETENTION_SECONDS
        for namespace in scores:
            if abs(now - self._pruned_at.get(namespace, 0.0)) >= PRUNE_EVERY_SECONDS:
                self._pruned_at[namespace] = now
                # Removals are negative, so one range covers both kinds of old entry.
                pipeline.zremrangebyscore(policy_index_key(namespace), -oldest_kept, oldest_kept)
        with redis_errors():
            return pipeline.execute(raise_on_error=False)[: len(scores)]

"""`trimtab uninstall`: gives every HPA and ScaledObject back, and deletes what a stopped daemon has left in Kubernetes and Redis."""

from __future__ import annotations

import contextlib
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import chain
from typing import Any

from controller.act.hpa import HpaWriter
from controller.act.lastgood import key_of
from controller.act.sleep import SleepWriter
from controller.clients.deadline import Deadline
from controller.clients.kube import KubeApi, items_at, path_of
from controller.clients.redis import connect, redis_errors
from controller.errors import ConfigError, Denied, NotFound
from controller.lead import lease
from controller.model.outcome import Result
from controller.model.snapshot import HpaView, Scaler
from controller.policy.load import from_text
from controller.printable import say
from controller.scaler.kinds import KINDS
from controller.scaler.read import INSTALLATION, read, read_all
from controller.settings import Settings
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import InvalidDocument, Keys, parse_ranking

PATIENCE_SECONDS = 120.0
ATTEMPTS = 50
"""A write is refused when the HPA's controller has written its status since it was read, which it does every few seconds."""
YOUNG_SECONDS = 60.0
PAGE = 200
"""HPAs or ScaledObjects in one answer."""
HOUSEKEEPING = {"counters", "wake"}
"""Keys of a queue that hold no request, result or dead letter."""


def uninstall(settings: Settings, installation: str, *, queues: bool, clock: Clock = SYSTEM_CLOCK) -> int:
    """Undo what the Trimtab of namespace `installation` did. 0, or 1 when something could not be undone yet, or there was nothing.

    Args:
        queues: also delete request queues that hold something.

    Raises:
        TrimtabError: it still runs, or a system does not answer.
    """
    kube = KubeApi.connect(settings)
    deadline = Deadline.after(PATIENCE_SECONDS, clock)
    found = left = False
    if kube is None:
        say("HPAs and ScaledObjects are not looked at: without Kubernetes", sys.stderr)
    else:
        _await_stop(kube, installation, deadline)
        for live in chain(*(_scalers(kube, scaler, installation, deadline) for scaler in KINDS.values())):
            done, words = _give_back(kube, live, deadline)
            say(words, None if done else sys.stderr)
            left |= not done
            found = True
        with contextlib.suppress(NotFound):
            kube.delete(path_of(lease.API, "leases", installation, lease.NAME), deadline=deadline)
            say(f"{installation}: Lease {lease.NAME}: deleted")
            found = True
    if deleted := _clean(connect(settings), installation, queues=queues, may_run=kube is None, now=clock.time()):
        say(f"Redis: keys deleted: {deleted}")
    elif not found:
        say(f"no Trimtab was found in namespace {installation}", sys.stderr)
        return 1
    return int(left)


def _await_stop(kube: KubeApi, installation: str, deadline: Deadline) -> None:
    """A daemon that runs would take everything up again."""
    query = {"labelSelector": "app.kubernetes.io/name=trimtab"}
    while pods := kube.get(path_of("v1", "pods", installation), query=query, deadline=deadline)["items"]:
        running = [pod["metadata"]["name"] for pod in pods if not pod["metadata"].get("deletionTimestamp")]
        if running:
            raise ConfigError(f"Trimtab still runs in {installation} ({running[0]}): first `kubectl delete -k FOLDER`")
        deadline.clock.sleep(1.0)
    with contextlib.suppress(NotFound):  # one outside the cluster has no pod there
        held = kube.get(path_of(lease.API, "leases", installation, lease.NAME), deadline=deadline).get("spec") or {}
        if held.get("holderIdentity") and held.get("renewTime"):
            silent = deadline.clock.time() - datetime.fromisoformat(held["renewTime"]).timestamp()
            if silent < (held.get("leaseDurationSeconds") or 0):
                raise ConfigError(
                    f"Trimtab still runs: {held['holderIdentity']} holds the Lease {lease.NAME}. Stop it first"
                )


def _scalers(kube: KubeApi, scaler: Scaler, installation: str, deadline: Deadline) -> Iterator[HpaView]:
    """Those of all namespaces that carry this installation's mark; of its own alone where more is not allowed."""
    path, query = f"/apis/{scaler.api}/{scaler.plural}", {"limit": str(PAGE)}
    try:
        items_at(kube, path, query={"limit": "1"}, deadline=deadline)
    except Denied:
        where = f"{scaler.word}s outside namespace {installation}"
        say(f"{where} are not looked at: this account may not list them", sys.stderr)
        path = path_of(scaler.api, scaler.plural, installation)
    while True:
        page = items_at(kube, path, query=query, deadline=deadline)
        marked = (
            live for live in read_all(page, scaler) if live and live.annotations.get(INSTALLATION) == installation
        )
        yield from (live for live in marked if live.foreign_owner is None)  # KEDA copies marks to its HPAs
        if not page["metadata"].get("continue"):
            return
        query["continue"] = page["metadata"]["continue"]


def _give_back(kube: KubeApi, live: HpaView, deadline: Deadline) -> tuple[bool, str]:
    """Whether nothing of Trimtab is left on this HPA or ScaledObject, and what happened in words."""
    namespace, name, scaler = live.namespace, live.name, live.scaler
    path = path_of(scaler.api, scaler.plural, namespace, name)
    if woken := SleepWriter(kube, HpaWriter(kube)).wake(live, deadline):
        say(f"{namespace}: {scaler.word} {name}: {woken}, as it could not wake by itself after this")
    if live.created and live.holder is None:
        kube.delete(path, deadline=deadline)
        return True, f"{namespace}: HPA {name}: deleted, as Trimtab had created it; its workload keeps its replicas"
    for _ in range(ATTEMPTS):
        live = read(kube.get(path, deadline=deadline))
        written = HpaWriter(kube).give_back(live, at=deadline.clock.time(), renamed=False, deadline=deadline)
        if written.result is Result.DONE:
            return True, f"{namespace}: {written.detail}"
        if woken:  # the HPA looks every 15 s
            deadline.clock.sleep(1.0)
    return False, f"{namespace}: {written.detail}. Then run this command again"


def _clean(redis: Any, installation: str, *, queues: bool, may_run: bool, now: float) -> int:
    """Delete the keys of every policy that this installation has had; how many. Requests stay, and what others put there."""
    own, parts = key_of(installation), defaultdict[str, list[str]](list)
    deleted = 0
    with redis_errors():
        others = [redis.get(key) for key in redis.scan_iter("trimtab:policies:*") if key != own]
        theirs = {item.policy.key for text in others for item in from_text(text or "")}
        keys = set(redis.scan_iter("trimtab:{*}:*", count=1000))
        for key in keys:
            policy, _, part = key.removeprefix("trimtab:{").partition("}:")
            # Only a controller writes these two: a queue may be used without one.
            if policy not in theirs and not keys.isdisjoint((Keys(policy).fence, Keys(policy).state)):
                _, of_queue, name = part.partition("queue:")
                parts[Keys(policy).queue(name.partition(":")[0]).prefix if of_queue else ""].append(key)
        rankings = [redis.get(key) for key in parts.get("", ()) if may_run and key.endswith("}:ranking")]
    _refuse_young(rankings, now)
    with redis_errors():
        for queue, names in parts.items():
            if queue and not queues and {key.rpartition(":")[2] for key in names} - HOUSEKEEPING:
                say(f"Redis: {queue} holds requests or results, and stays; --queues deletes it too")
            else:
                deleted += redis.unlink(*names)
        return deleted + int(redis.unlink(own))


def _refuse_young(rankings: Sequence[Any], now: float) -> None:
    """Without Kubernetes, only a young ranking tells that a daemon still runs."""
    for text in rankings:
        with contextlib.suppress(InvalidDocument):
            ranking = parse_ranking(str(text))
            if now - ranking.published_at < YOUNG_SECONDS:
                raise ConfigError(
                    f"Trimtab still runs: it has just ranked {ranking.policy}. Stop it, and wait a minute"
                )

"""Chooses whether a command reads Redis itself, or asks the cluster's controller."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any

from trimtab_common.errors import DependencyError, TrimtabError
from trimtab_common.kubernetes.credentials import has_kubeconfig
from trimtab_common.settings import Settings, is_stated
from trimtab_controller.commands.cluster.connection import is_listening, notify
from trimtab_controller.commands.cluster.controllers import STATE_PATH, Answers, Controllers, find_controllers

USE_REDIS = "--redis-url reads Redis instead"
SCAN_CALLS = 100
"""The SCAN calls, of 1,000 keys each, that look for Trimtab's data. More suit a fuller Redis, but delay the command."""


@contextmanager
def controllers_unless_redis(
    settings: Settings, flags: Mapping[str, Any], *stated: str
) -> Iterator[Controllers | None]:
    """Yield the cluster's controller, or None if there is none, or if the command has a Redis of its own.

    A Redis on localhost counts if it has Trimtab's data, as a forward has. Any other there is probably unrelated.
    `--namespace` always asks the controller.

    Args:
        stated: the prefixes of further settings that make the command read Redis itself.
    """
    namespace = flags.get("namespace") or ""
    if not namespace and (is_stated(flags, "redis_", *stated) or settings.kubernetes == "off"):
        yield None
    elif not namespace and _has_trimtab_data(settings):
        if has_kubeconfig(settings.kubeconfig):
            notify(f"reading {settings.redis_url}; to ask the cluster's controller instead, add --namespace")
        yield None
    else:
        with find_controllers(settings, namespace, USE_REDIS) as controllers:
            yield controllers


def fetch_state_unless_redis(settings: Settings, flags: Mapping[str, Any]) -> Answers | None:
    """Return the controller's state for a plan, which is empty if there is none; None if Redis is to be read."""
    try:
        with controllers_unless_redis(settings, flags) as controllers:
            if controllers is not None:
                return controllers.ask(STATE_PATH)
        errors = []
    except TrimtabError as error:
        if flags.get("namespace"):
            raise
        errors = [str(error)]
    if not (is_stated(flags, "redis_") or is_listening(settings.redis_url)):
        return Answers([], errors)
    for message in errors:
        notify(message)
    return None


def _has_trimtab_data(settings: Settings) -> bool:
    """Return whether the default Redis answers, and has one of Trimtab's keys."""
    if not is_listening(settings.redis_url):
        return False
    from trimtab_controller.clients.redis import connect, redis_errors  # noqa: PLC0415 - a fifth of the time of `status`

    cursor = 0
    with suppress(DependencyError), closing(connect(settings)) as redis, redis_errors():
        for _ in range(SCAN_CALLS):
            page: Any = redis.scan(cursor, match="trimtab:*", count=1000)
            cursor, keys = page
            if keys or not cursor:
                return bool(keys)
    return False

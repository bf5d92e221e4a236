"""Warn of a plain Redis list that a user takes for the policy's queue, because both have the same name."""

from trimtab_common.policy.schema import LoadPolicy


def warn_unnamed_list(policy: LoadPolicy, length: int) -> str | None:
    """Return a warning if a list with the name of `concurrency.queue` has items, and is not the policy's backlog."""
    concurrency = policy.spec.concurrency
    backlog = policy.spec.backlog
    named_lists = backlog.names if backlog is not None and backlog.broker == "redis" else ()
    if not length or concurrency is None or concurrency.queue in named_lists:
        return None
    return (
        f"{policy.key}: warning: {length} items wait in the plain Redis list {concurrency.queue}, and are not counted, "
        "because concurrency.queue names Trimtab's own queue. "
        f"To scale for them, add `backlog: {{list: {concurrency.queue}}}` to the policy's spec"
    )

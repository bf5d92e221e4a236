"""The key names of BullMQ queues (`concurrency.output`)."""

from trimtab_common.policy.base import Output
from trimtab_common.policy.schema import LoadPolicy

SYSTEM = "BullMQ"


def output_of(policy: LoadPolicy) -> Output | None:
    """Return the external queue that gets a policy's limit, if it has one."""
    concurrency = policy.spec.concurrency
    return None if concurrency is None else concurrency.output


def queue_name(output: Output) -> str:
    """Return the name with which all keys of a queue begin."""
    return f"{output.prefix}:{output.queue}"

"""Extraction of the prompt from an outgoing HTTP request, for the integrations."""

import asyncio
import time

from trimtab.balancer.base import (
    RESPONSE_RECORD_POLL_SECONDS,
    RESPONSE_RECORD_WAIT_SECONDS,
    BalancerBase,
    awaits_response_record,
    selector_of,
)
from trimtab.balancer.prompt import Prompt, carries_prompt
from trimtab.integrations.responses_api import response_id_in_path

_POLLS = round(RESPONSE_RECORD_WAIT_SECONDS / RESPONSE_RECORD_POLL_SECONDS)


def prompt_of_request(balancer: BalancerBase, method: str, path: str, body: bytes | None) -> Prompt | None:
    """Hash a request's prompt, or the stored response that its path names. Return None if routing needs neither."""
    selector = selector_of(balancer)
    if not selector.prefixes.enabled:
        return None
    if body is not None and carries_prompt(method, path):
        return selector.read_prompt(body)
    response_id = response_id_in_path(path)
    return selector.read_prompt({"previous_response_id": response_id}) if response_id else None


def wait_for_response_record(balancer: BalancerBase, prompt: Prompt | None) -> None:
    """Wait briefly if a prompt refers to a stored response that another client may be about to report."""
    for _ in range(_POLLS):
        if not awaits_response_record(balancer, prompt):
            return
        time.sleep(RESPONSE_RECORD_POLL_SECONDS)


async def wait_for_response_record_async(balancer: BalancerBase, prompt: Prompt | None) -> None:
    """Wait briefly for such a report without blocking the event loop; see `wait_for_response_record`."""
    for _ in range(_POLLS):
        if not awaits_response_record(balancer, prompt) or not _runs_under_asyncio():
            return
        await asyncio.sleep(RESPONSE_RECORD_POLL_SECONDS)


def _runs_under_asyncio() -> bool:
    """Return whether the caller runs in an asyncio event loop. httpx also supports trio."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True

"""Which requests can be split between a prefill and a decode server. This module is pure."""

from collections.abc import Mapping
from typing import Any

from trimtab_gateway.request.headers import Request

TRANSFER_FIELD = "kv_transfer_params"
_UNSPLITTABLE_OPTIONS = ("use_beam_search", "echo", "background", "previous_response_id")
_LEAST_LIMITS = {"max_tokens": 1, "max_completion_tokens": 1, "max_output_tokens": 1, "min_tokens": 0}


def can_split(request: Request, document: Mapping[str, Any]) -> bool:
    """Return whether one sequence on a decode server will read the prompt's blocks, and need nothing else of it."""
    prompt = document.get("prompt")
    is_batch = isinstance(prompt, list) and len(prompt) > 1 and not isinstance(prompt[0], int)
    is_single = not is_batch and all(document.get(name) in (None, 1) for name in ("n", "best_of"))
    has_option = any(map(document.get, _UNSPLITTABLE_OPTIONS)) or document.get("prompt_logprobs") is not None
    return request.prompt_api is None and is_single and not has_option and _has_valid_output_fields(request, document)


def hides_transfer(document: Mapping[str, Any]) -> bool:
    """Return whether a request has transfer parameters among vLLM's extra arguments, where they also apply."""
    extra = document.get("vllm_xargs")
    return isinstance(extra, dict) and TRANSFER_FIELD in extra


def _has_valid_output_fields(request: Request, document: Mapping[str, Any]) -> bool:
    """Check the fields that the prefill server never sees. vLLM frees no blocks for a request that fails its schema."""
    for name, least in _LEAST_LIMITS.items():
        limit = document.get(name)
        if limit is not None and not (type(limit) is int and limit >= least):
            return False
    thinking = document.get("thinking")
    budget = thinking.get("budget_tokens") if isinstance(thinking, dict) else None
    thinking_tokens = budget if isinstance(budget, int) else 0
    if request.path.endswith("/messages") and (document.get("max_tokens") or 0) <= thinking_tokens:
        return False
    options = document.get("stream_options")
    if options is None:
        return isinstance(document.get("stream"), bool | None)
    return request.is_streaming and isinstance(options, dict) and all(each in (None, 0, 1) for each in options.values())

"""The requests that do no inference, and so neither wait for admission nor count as demand. This module is pure."""

from __future__ import annotations

import re

from trimtab_gateway.request.headers import Request

_HELPER_ROUTES = re.compile(
    r"/(tokenize|detokenize|count_tokens|input_tokens|load_lora_adapter|unload_lora_adapter|responses/[^/]+/cancel)$"
    r"|^/grpc\.(health|reflection)\.|^/inference\.GRPCInferenceService/(Engine|Model)(Live|Ready|Metadata|Config)$"
)
"""Routes that need no GPU although they are POSTs, of vLLM, SGLang, gRPC and the KServe protocol."""
_METADATA_ROUTES = re.compile(
    r"/(health|healthz|livez|readyz|live|ready|ping|metrics|version|info|docs|openapi\.json)$|^/v1/models(/|$)|^/v2(/|$)"
)
"""Routes that describe a server when they are read. Any other GET may be a prediction, unless the server is an LLM."""


def is_inference(request: Request, *, is_llm: bool) -> bool:
    """Return whether a request may make the model run."""
    if request.method == "POST":
        return not _HELPER_ROUTES.search(request.path)
    return not (is_llm or request.method in ("HEAD", "OPTIONS") or _METADATA_ROUTES.search(request.path))


def is_prediction(request: Request, *, is_llm: bool) -> bool:
    """Return whether a request is inference other than an LLM's generation, such as an embedding or an image."""
    return not (is_llm and request.calls_generation_api) and is_inference(request, is_llm=is_llm)

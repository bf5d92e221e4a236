"""What an application's key may ask of an LLM server, and which models a request names. This module is pure.

Envoy refuses the known administrative routes of any server, in `access.lua`. An LLM server gains such routes with each
release, so there an application gets only the routes that are listed here.
"""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.parse import parse_qsl

from trimtab_gateway.request.headers import Request

STORED_RESPONSE_ROUTES = r"/v1/responses/[\w-]+(/cancel|/input_items)?"
_INFERENCE_ROUTES = (
    r"(/v[12])?/(chat/completions(/batch)?|completions?|messages(/count_tokens)?|responses(/input_tokens)?"
    r"|embeddings?|embed|rerank(ing)?|score|classify|pooling|generative_scoring|generate|encode|infill"
    r"|tokenize|detokenize|apply-template|realtime|moderations"
    r"|audio/(speech|transcriptions|translations)|images/(generations|edits)|videos)"
    r"|/inference/v1/generate|/cohere/v2/chat|/api/(chat|generate|embed|embeddings|show)"
)
_DESCRIPTION_ROUTES = r"/|/(v1/)?health|/ping|/ready|/(api/)?version"
_READ_ROUTES = r"/(v1/)?models|/v1/models/[^?]*|/api/(tags|ps)|/props|/(get_)?model_info|/v1/videos/[\w-]+(/content)?"
APPLICATION_REQUESTS = (
    ("GET|HEAD|POST|DELETE", f"{_INFERENCE_ROUTES}|{STORED_RESPONSE_ROUTES}"),
    ("GET|HEAD", f"{_DESCRIPTION_ROUTES}|{_READ_ROUTES}|/metrics"),
)
"""Patterns for methods and their paths. Envoy uses them too, so they must be valid in RE2."""

_APPLICATION_REQUEST = re.compile(
    "|".join(f"({methods}) ({paths})" for methods, paths in APPLICATION_REQUESTS), re.ASCII
)
_NO_MODEL_ROUTES = re.compile(f"{_DESCRIPTION_ROUTES}|{STORED_RESPONSE_ROUTES}", re.ASCII)
_MODEL_FIELDS = ("model", "lora_path", "lora")
"""With `name` in Ollama's own API, all fields that select weights. Ollama reads them in any case."""
_FORM_MODEL = re.compile(rb'\r\ncontent-disposition: form-data; name="model"\r\n\r\n([^\r\n]*)\r\n--', re.IGNORECASE)
_FORM_FIELD = re.compile(rb"content-disposition[^\r\n]*(?:\r\n[ \t][^\r\n]*)*", re.IGNORECASE)
_PLAIN_FORM_FIELD = re.compile(
    rb'content-disposition: form-data; name="([\w\[\]-]+)"(; filename="[^"]*")?', re.IGNORECASE
)


def is_for_applications(request: Request) -> bool:
    """Return whether a request to an LLM server is inference, or reads a description."""
    return bool(_APPLICATION_REQUEST.fullmatch(f"{request.method} {request.path or '/'}"))


def needs_no_model(request: Request) -> bool:
    """Return whether a request neither runs nor describes a model of its own choice."""
    return bool(_NO_MODEL_ROUTES.fullmatch(request.path or "/"))


def models_in_query(request: Request) -> list[str]:
    """Return every model that the query names."""
    pairs = parse_qsl(request.target.partition("?")[2].replace(";", "&"))
    return [value for name, value in pairs if name.casefold() == "model"]


def models_in_body(request: Request, body: bytes) -> list[str] | None:
    """Return every value that any server could take for the model; None if the body leaves a doubt.

    Parsers differ in which of two equal fields counts, so all of them are returned.
    """
    if body.startswith(b"--"):
        return _models_in_form(body)
    try:
        fields: Any = json.loads(body, object_pairs_hook=tuple)
    except (ValueError, RecursionError):
        return None
    if not isinstance(fields, tuple):
        return None
    names = (*_MODEL_FIELDS, "name") if "/api/" in request.path else _MODEL_FIELDS
    return [str(value) for name, value in fields if name.casefold() in names and value]


def _models_in_form(body: bytes) -> list[str] | None:
    """Return the models of a multipart form, or None if a field's name is spelled in an unusual way."""
    fields = [_PLAIN_FORM_FIELD.fullmatch(header) for header in _FORM_FIELD.findall(body)]
    models = [value.decode(errors="replace") for value in _FORM_MODEL.findall(body)]
    selecting = [field for field in fields if field is None or field[1].decode().casefold() in _MODEL_FIELDS]
    return models if len(selecting) == len(models) else None

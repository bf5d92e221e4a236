"""Which models a request names, for a key that is limited to some. This module is pure."""

import json
import re
from typing import Any
from urllib.parse import parse_qsl

from trimtab_gateway.request.headers import Request

_MODEL_FIELDS = ("model", "lora_path", "lora")
"""With `name` in Ollama's own API, all fields that select weights. Ollama reads them in any case."""
_FORM_MODEL = re.compile(
    rb'\r\ncontent-disposition: ?form-data; ?name=(?:"model"|model)\r\n'
    rb"(?:content-(?:type:[^\r\n]*|length:[ \d]*|transfer-encoding: ?(?:[78]bit|binary))\r\n){0,3}"
    rb"\r\n([^\r\n]*)\r\n--",
    re.IGNORECASE,
)
_FORM_FIELD = re.compile(rb"content-disposition[^\r\n]*(?:\r\n[ \t][^\r\n]*)*", re.IGNORECASE)
_PLAIN_FORM_FIELD = re.compile(
    rb'content-disposition: ?form-data; ?name="?([\w\[\]-]+)"?(; ?filename\*?=("[^"]*"|[^\s";]+)){0,2}', re.IGNORECASE
)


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
    except ValueError, RecursionError:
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

"""The text in a span. All of it must be UTF-8, or a collector may reject the batch, with other requests' spans.

Envoy copies several request headers into its spans unchecked, and truncates by bytes. A custom tag replaces Envoy's
attribute of the same name, unless the tag's value is empty.
"""

from typing import Any

from trimtab_gateway.envoy_config.config import extension
from trimtab_gateway.envoy_config.request_log import FIELDS, reason_expression

PLACEHOLDER = "?"
MAX_CHARACTERS = 400
"""The longest tenant or path in a span, which bounds the size of a batch."""
_UTF8 = r"r'^[\x00-\x{D7FF}\x{E000}-\x{10FFFF}]*$'"  # RE2's dot would also accept surrogates and overlong forms
_LOGGED_ATTRIBUTES = {
    "gen_ai.request.model": "model",
    "gen_ai.usage.input_tokens": "input_tokens",
    "gen_ai.usage.output_tokens": "output_tokens",
    **{f"trimtab.{field}": field for field in ("server", "wait_ms", "ttft_ms", "waited_for", "chosen_by")},
}
"""The attributes that are the same as a field of the access log."""
_ENVOY_ATTRIBUTES = {
    "guid:x-request-id": "x-request-id",
    "guid:x-client-trace-id": "x-client-trace-id",
    "user_agent": "user-agent",
    "downstream_cluster": "x-envoy-downstream-service-cluster",
    "grpc.path": ":path",
    "grpc.content_type": "content-type",
    "grpc.timeout": "grpc-timeout",
}
"""The attributes that Envoy copies from a request header."""
_SPAN_FIELD_HEADERS = ("tracestate", "x-envoy-decorator-operation")
"""These become a span's trace state and name, which no tag can replace."""


def custom_tags() -> list[dict[str, str]]:
    """Build the gateway's attributes, and the replacements for those of Envoy's that are not UTF-8."""
    formats = {name: FIELDS[field] for name, field in _LOGGED_ATTRIBUTES.items()}
    formats["http.url"] = _bounded_text("request.url_path")  # Envoy's value has the query
    formats["trimtab.tenant"] = _bounded_text(_header("x-trimtab-tenant"))
    reason = reason_expression(otherwise="''")
    formats["trimtab.reason"] = f"%CEL({reason})%"
    for name, header in _ENVOY_ATTRIBUTES.items():
        formats[name] = f"%CEL({_header(header)}.matches({_UTF8}) ? '' : '{PLACEHOLDER}')%"
    return [{"tag": name, "value": value} for name, value in formats.items()]


def early_header_mutation() -> dict[str, Any]:
    """Build the extension that empties the headers of a span's own fields, if they are not UTF-8."""
    mutations = []
    for name in _SPAN_FIELD_HEADERS:
        header = {"key": name, "value": f"%CEL({_header(name)}.matches({_UTF8}) ? {_header(name)} : '')%"}
        overwrite = {"header": header, "append_action": "OVERWRITE_IF_EXISTS", "keep_empty_value": True}
        mutations.append({"append": overwrite})
    mutation_type = "extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation"
    return extension("span_text", mutation_type, mutations=mutations)


def _header(name: str) -> str:
    """Return the CEL expression for a request header. A format that reads a missing header is empty."""
    return f"request.headers['{name}']"


def _bounded_text(expression: str) -> str:
    """Return the format of a client's text, with the placeholder for one that is too long or not UTF-8."""
    is_valid = f"{expression}.matches({_UTF8}) && size({expression}) <= {MAX_CHARACTERS}"
    return f"%CEL({is_valid} ? {expression} : '{PLACEHOLDER}')%"

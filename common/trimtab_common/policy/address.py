"""Validation of the addresses in a policy: endpoint templates, allowed hosts and server URLs."""

import re
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

_FIELD = re.compile(r"\{([^{}]*)\}")
_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
_NAME = re.compile(r"\.?[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*\.?")
_HOST_PORT = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[A-Za-z0-9_.-]+):\d+")


def validate_endpoint_template(template: str) -> str:
    """Return the template if it expands to an HTTP(S) URL or `host:port`; otherwise raise `ValueError`."""
    for name in _FIELD.findall(template):
        if not _LABEL.fullmatch(name):
            raise ValueError(f"{{{name}}} is not a valid label name; write {{pod_ip}} or a label such as {{instance}}")
    bare = _FIELD.sub("1", template)
    if "{" in bare or "}" in bare:
        raise ValueError("the braces are unbalanced; write for example http://{pod_ip}:8000")
    if bare == "1" or _HOST_PORT.fullmatch(bare):
        return template
    _check_http_url(bare, "must be a URL such as http://{pod_ip}:8000, or host:port such as {pod_ip}:8001")
    return template


def validate_allowed_host(entry: str) -> str:
    """Return an allow-list entry if it is an IP network or a DNS suffix; otherwise raise `ValueError`."""
    if not _NAME.fullmatch(entry):
        try:
            ip_network(entry)
        except ValueError:
            raise ValueError(
                "must be a network such as 10.0.0.0/8, or the end of a DNS name such as .models.svc"
            ) from None
    return entry


def host_matches(host: str, entry: str) -> bool:
    """Return whether a host is in an IP network, or equals or is a subdomain of a DNS name."""
    try:
        network = ip_network(entry)
    except ValueError:
        return f".{host.rstrip('.').lower()}".endswith(f".{entry.strip('.').lower()}")
    try:
        return ip_address(host) in network
    except ValueError:
        return False


def validate_server_url(url: str) -> str:
    """Return the URL if it is HTTP(S) without credentials or a query; otherwise raise `ValueError`."""
    _check_http_url(url, "must be a URL such as http://prometheus:9090")
    return url


def validate_broker_url(url: str) -> str:
    """Return a queue broker's URL if it is well-formed and has no credentials; otherwise raise `ValueError`."""
    try:
        parts = urlsplit(url)
        valid = bool(parts.scheme and parts.hostname) and parts.port != 0
    except ValueError:
        valid = False
    if not valid or re.search(r"[\s\x00-\x1f]", url):
        raise ValueError("must be a URL such as redis://redis:6379/0")
    if parts.username is not None or parts.password is not None:
        raise ValueError("must not carry a user or password: it is shown in logs; put the whole URL into a urlFile")
    return url


def is_amqp_url(url: str) -> bool:
    """Return whether a URL is one that RabbitMQ's clients use, in any of Celery's spellings."""
    return url.lower().startswith(("amqp://", "amqps://", "pyamqp://", "librabbitmq://"))


def _check_http_url(url: str, message: str) -> None:
    """Raise `ValueError` unless the URL is HTTP(S) with a host, and has no credentials, query or fragment."""
    if re.search(r"[\s\x00-\x1f]", url):
        raise ValueError(f"{message}, without spaces")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise ValueError(f"{message} ({error})") from None
    if parts.scheme not in {"http", "https"} or not parts.hostname or port == 0:
        raise ValueError(message)
    if parts.username is not None or parts.password is not None:
        raise ValueError("must not carry a user or password: it is shown in logs and in Redis")
    if parts.query or parts.fragment:
        raise ValueError(f"{message}, without ? and #")

"""Applies the options for jobs over HTTP."""

import argparse
import base64
import re
from pathlib import Path
from typing import TYPE_CHECKING, cast

from trimtab_common.errors import ConfigError
from trimtab_common.settings import read_secret
from trimtab_gateway.request.hop_by_hop import HOP_BY_HOP_PATTERN
from trimtab_gateway.request.operators import Operators

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.jobs.supervisor import JobSupervisor
    from trimtab_gateway.services.service import Shared

MIN_SECRET_BYTES = 16
_HEADER_NAME = re.compile(r"[a-z0-9_-]+")
_UNSTORABLE_HEADER = re.compile(
    r".*(authorization|api[-_]?key|cookie).*|x-(trimtab|envoy)-.*"
    rf"|{HOP_BY_HOP_PATTERN}|host|content-length|expect|prefer"
)
_DEPENDENT_OPTIONS = (
    *("jobs_keep", "jobs_max_backlog", "jobs_headers", "jobs_webhook_urls", "jobs_webhook_secret_file"),
    *("jobs_outage_time", "jobs_final_errors", "jobs_operators", "jobs_allow_volatile_redis", "jobs_dir", "state_dir"),
)


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set `shared.jobs`, and return the feature if it is turned on. May raise `ConfigError`."""
    if not arguments.jobs:
        if given := [name for name in _DEPENDENT_OPTIONS if getattr(arguments, name, None)]:
            raise ConfigError(f"--{given[0].replace('_', '-')} has no effect without --jobs")
        return []
    from trimtab_gateway.envoy_config.job_routes import JobRoutes
    from trimtab_gateway.jobs.options import JobOptions
    from trimtab_gateway.jobs.supervisor import JobSupervisor

    webhook_urls = _parse_webhook_urls(arguments.jobs_webhook_urls or "")
    if bool(webhook_urls) != bool(arguments.jobs_webhook_secret_file):
        raise ConfigError("webhooks need both --jobs-webhook-urls and --jobs-webhook-secret-file")
    if arguments.api_keys_file is None:
        shared.job_operators = _parse_operators(arguments.jobs_operators or Operators.NONE)
    elif arguments.jobs_operators:
        raise ConfigError("--jobs-operators has no effect with --api-keys-file; give an operator's key the grant admin")
    options = JobOptions(
        operators=shared.job_operators,
        has_api_keys=arguments.api_keys_file is not None,
        keep_seconds=_parse_seconds("--jobs-keep", arguments.jobs_keep or "24h"),
        outage_seconds=_parse_seconds("--jobs-outage-time", arguments.jobs_outage_time or "6h"),
        has_final_errors=arguments.jobs_final_errors,
        allows_volatile_redis=arguments.jobs_allow_volatile_redis,
        max_backlog=_parse_backlog(arguments.jobs_max_backlog or "100000"),
        kept_headers=_parse_header_names(arguments.jobs_headers or ""),
        model_field_routes=shared.profiles.model_field_routes,
        webhook_urls=webhook_urls,
        webhook_secret=_read_webhook_secret(arguments.jobs_webhook_secret_file) if webhook_urls else b"",
    )
    folder = getattr(arguments, "jobs_dir", None)
    routes = JobRoutes(Path(folder).absolute() if folder else None)
    shared.jobs = JobSupervisor(options, routes)
    return [routes]


def find_supervisor(shared: Shared) -> JobSupervisor | None:
    """Return what `configure` has created, so that the command can tell it where jobs are stored."""
    return cast("JobSupervisor | None", shared.jobs)


def _split(text: str) -> list[str]:
    """Split a list that is separated by commas or spaces."""
    return text.replace(",", " ").split()


def _parse_seconds(flag: str, text: str) -> float:
    """Parse a flag's duration."""
    from trimtab_common.policy.quantity import duration_seconds

    try:
        seconds = duration_seconds(text)
    except ValueError as error:
        raise ConfigError(f"{flag}: {error}") from error
    if seconds < 1:
        raise ConfigError(f"{flag} must be at least 1s")
    return seconds


def _parse_operators(text: str) -> Operators:
    """Parse `--jobs-operators`."""
    try:
        return Operators(text.strip().lower())
    except ValueError:
        raise ConfigError(f"--jobs-operators: expected local, all or none, found {text[:40]!r}") from None


def _parse_backlog(text: str) -> int:
    """Parse `--jobs-max-backlog`."""
    digits = re.sub(r"[_,]", "", text.strip())
    if not re.fullmatch(r"[1-9][0-9]{0,8}", digits):
        raise ConfigError(f"--jobs-max-backlog: expected a whole number such as 100000, found {text[:40]!r}")
    return int(digits)


def _parse_header_names(text: str) -> tuple[str, ...]:
    """Parse `--jobs-headers`."""
    names = tuple(_split(text.lower()))
    for name in names:
        if not _HEADER_NAME.fullmatch(name):
            raise ConfigError("--jobs-headers: expected names without values, such as X-Model,X-Seed")
        if _UNSTORABLE_HEADER.fullmatch(name):
            raise ConfigError(f"--jobs-headers: {name} holds a key or is the gateway's own, so it cannot be stored")
    return names


def _parse_webhook_urls(text: str) -> tuple[str, ...]:
    """Parse `--jobs-webhook-urls`."""
    from trimtab_gateway.jobs.webhooks.urls import parse_url

    if "*" in text:
        raise ConfigError("--jobs-webhook-urls takes no wildcards; each URL allows all paths below it")
    try:
        return tuple(str(parse_url(entry)) for entry in _split(text))
    except ValueError as error:
        raise ConfigError(f"--jobs-webhook-urls: {error}") from error


def _read_webhook_secret(path: str) -> bytes:
    """Read a secret in the form that the libraries of Standard Webhooks take."""
    text = read_secret(path, "jobs_webhook_secret_file").removeprefix("whsec_").rstrip("=")
    try:
        secret = base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        secret = b""
    if len(secret) < MIN_SECRET_BYTES:
        raise ConfigError(
            f"--jobs-webhook-secret-file {path}: expected whsec_ and at least {MIN_SECRET_BYTES} bytes in Base64; "
            'make one with: echo "whsec_$(openssl rand -base64 32)"'
        )
    return secret

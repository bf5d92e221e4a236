"""`trimtab gateway`: check the arguments, and run the endpoint picker until it is stopped."""

import argparse
import logging
import os
import re
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path

import uvloop

from trimtab.balancer.shared_state import SharedState
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.logs import configure
from trimtab_common.redis_connection import asyncio_connector
from trimtab_common.settings import check_secret_path, env_var_name, is_in_container
from trimtab_gateway.commands.gateway.cluster import find_cluster
from trimtab_gateway.commands.gateway.job_options import find_supervisor
from trimtab_gateway.commands.gateway.picker import (
    build_features,
    build_shared,
    load_settings,
    read_envoy_config,
    read_prefix_key,
)
from trimtab_gateway.commands.gateway.policies import PolicyFolder
from trimtab_gateway.envoy_config.config import CONFIG_FILE
from trimtab_gateway.envoy_config.feature import Features
from trimtab_gateway.envoy_config.interfaces import listen_on_both_families, listen_on_loopback
from trimtab_gateway.envoy_config.retransmissions import limit_retransmissions
from trimtab_gateway.grpc.tls import certificate
from trimtab_gateway.server import ListenError, serve
from trimtab_gateway.services.policy_services import Sources

_NAMESPACE = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")

log = logging.getLogger("gateway")


def run(arguments: argparse.Namespace) -> None:
    """Serve the policies and namespaces that the arguments name.

    Raises:
        ConfigError: an argument is invalid.
        TrimtabError: an address cannot be bound.
    """
    policies = _split_names(arguments.policy)
    namespaces = _split_names(arguments.namespace)
    if not arguments.render_only:
        _check_names(policies, namespaces)
    routes_by_model = bool(namespaces) or len(policies) > 1
    if routes_by_model and arguments.fallback:
        raise ConfigError(
            "--fallback needs exactly one POLICY and no --namespace, as its servers belong to one service"
        )
    check_secret_path("--tls-key", arguments.tls_key)
    try:
        tls_certificate = certificate(arguments.tls, arguments.tls_cert, arguments.tls_key)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    settings = load_settings(arguments)
    configure(settings.log_format, settings.log_level)
    prefix_key = read_prefix_key(arguments)
    shared = build_shared(
        arguments,
        settings,
        routes_by_model=routes_by_model,
        has_public_model_list=True,
        wait_seconds=arguments.wait_seconds,
        fallback=arguments.fallback,
    )
    features = build_features(arguments, shared)
    _render_envoy_config(arguments, features)
    if arguments.render_only:
        return
    if jobs := find_supervisor(shared):
        namespace = min([*namespaces, *(policy.partition("/")[0] for policy in policies)])
        scope = tuple(sorted({*policies, *namespaces}))
        jobs.options = replace(jobs.options, settings=settings, home=f"{namespace}/_jobs", scope=scope)
    cluster = find_cluster(settings)
    has_policy_files = arguments.policies is not None or env_var_name("policies") in os.environ
    sources = Sources(
        policies,
        namespaces,
        connect=asyncio_connector(settings),
        create_state=partial(SharedState, prefix_key=prefix_key),
        read_files=PolicyFolder(Path(settings.policies)).read if has_policy_files else None,
        watch=None if cluster is None else cluster.watch,
    )
    options = {"metrics_listen": arguments.metrics_listen, "names_server": arguments.server_header}
    try:
        uvloop.run(serve(sources, shared, settings.listen, tls_certificate, features=features, **options))
    except ValueError as error:
        raise ConfigError(str(error)) from error
    except ListenError as error:
        flag = "--listen" if error.address == settings.listen else "--metrics-listen"
        raise TrimtabError(f"{flag} {error.address}: {error}") from error


def _render_envoy_config(arguments: argparse.Namespace, features: Features) -> None:
    """Write `--envoy-dir`. Raise `ConfigError` if that fails, or if an option would have no effect without it."""
    if not arguments.envoy_dir:
        flags = [feature.flag for feature in features.enabled]
        flags += [arguments.envoy_config and "--envoy-config", arguments.render_only and "--render-only"]
        if flag := next(filter(None, flags), None):
            raise ConfigError(f"{flag} needs --envoy-dir DIR, and an Envoy that runs with DIR/envoy.yaml")
        _warn_if_only_picker_has_tls(arguments, "clients use HTTPS only if the proxy's own configuration says so")
        return
    shipped = read_envoy_config(arguments.envoy_config)
    folder = Path(arguments.envoy_dir).absolute()
    if arguments.envoy_config and Path(arguments.envoy_config).resolve() == (folder / CONFIG_FILE).resolve():
        raise ConfigError(f"--envoy-dir {folder} would overwrite --envoy-config; choose another folder")
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        config = features.apply(shipped, folder)
        if arguments.envoy_config or is_in_container():
            listen_on_both_families(config)
        else:
            listen_on_loopback(config)
        limit_retransmissions(config)
        features.finish(config)
        config.save()
        if not all("transport_socket" in chain for chain in config.listener["filter_chains"]):
            _warn_if_only_picker_has_tls(arguments, "the clients' listener has no TLS")
    except OSError as error:
        raise ConfigError(f"--envoy-dir {folder}: {error.strerror}") from error
    except (LookupError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"--envoy-config {arguments.envoy_config}: a part of the shipped envoy.yaml is missing ({error})"
        ) from error


def _warn_if_only_picker_has_tls(arguments: argparse.Namespace, consequence: str) -> None:
    """Warn that `--tls-cert` does not secure the clients' listener, as it does in `serve`."""
    if arguments.tls_cert:
        log.warning("--tls-cert secures only the picker's gRPC port, and %s; see --listener-tls-cert", consequence)


def _split_names(values: Iterable[str]) -> list[str]:
    """Return the distinct names in arguments that may each list several, separated by commas or spaces."""
    return list(dict.fromkeys(name for value in values for name in value.replace(",", " ").split()))


def _check_names(policies: list[str], namespaces: list[str]) -> None:
    """Raise `ConfigError` unless there is something to serve, and all names are well-formed."""
    if not policies and not namespaces:
        raise ConfigError(
            "name a policy, as in `trimtab gateway models/llm`, or all of a namespace: --namespace models"
        )
    for policy in policies:
        if policy.count("/") != 1 or not all(policy.split("/")):
            raise ConfigError(f"policy is {policy!r}; it must be 'namespace/name', as in the policy's metadata")
    for namespace in namespaces:
        if not _NAMESPACE.fullmatch(namespace):
            raise ConfigError(f"--namespace {namespace!r}: expected lower-case letters, digits and hyphens")

"""Kubernetes credentials with time limits, because a credential plugin or an OIDC provider may hang."""

import os
import sys
import threading
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import ConfigError, Denied, TimedOut
from trimtab_common.http_limits import one_line
from trimtab_common.kubernetes import plugin_runner

SYSTEM = "Kubernetes"
PLUGIN_TIMEOUT_FACTOR = 5
"""A plugin is killed after this many request timeouts. More tolerates slower plugins, but delays the next attempt."""
MIN_PLUGIN_SECONDS = 5.0
"""Cloud CLIs need a few seconds to start, however short the request timeout is."""
INTERACTIVE_PLUGIN_SECONDS = 300.0
"""At a terminal, the plugin may be waiting for the user to log in."""


class Credentials:
    """The Authorization header of a client configuration. Concurrent callers share one refresh.

    Args:
        may_block: whether a refresh runs a plugin or calls a provider. It then runs in a background thread.
    """

    def __init__(self, configuration: Any, *, may_block: bool) -> None:
        self._configuration = configuration
        self._may_block = may_block
        self._lock = threading.Lock()
        self._refresh: tuple[Future[str], threading.Event] | None = None

    def authorization(self, deadline: Deadline) -> str:
        """Return the header value, or an empty string if the configuration has no token.

        Raises:
            TimedOut: the refresh has not finished by the deadline. It continues, and later calls wait for it.
            Denied: the credentials cannot be read.
        """
        if not self._may_block:
            return self._read()
        with self._lock:
            if self._refresh is None or self._refresh[0].done():
                self._refresh = Future(), deadline.clock.event()
                deadline.clock.start_thread(partial(self._run_refresh, *self._refresh), "Kubernetes credentials")
            result, finished = self._refresh
        seconds = deadline.remaining_seconds()
        if not finished.wait(seconds):
            raise TimedOut(SYSTEM, f"the credential plugin returned no token within {seconds:.1f} s")
        return result.result()

    def _run_refresh(self, result: Future[str], finished: threading.Event) -> None:
        """Read the credentials, store the header or the error in the future, and set the `finished` event."""
        try:
            result.set_result(self._read())
        except Denied as error:
            result.set_exception(error)
        finally:
            finished.set()

    def _read(self) -> str:
        """Return the current Authorization header, letting the Kubernetes client refresh the token if needed."""
        try:
            # The client's hook re-reads a rotated token file, and runs the plugin if its token has expired.
            auth = self._configuration.auth_settings().get("BearerToken") or {}
            value = str(auth.get("value") or "").strip()
        except Exception as error:  # an unreadable or empty token file, or a failed refresh
            raise Denied(SYSTEM, f"credentials cannot be read: {one_line(error)}") from error
        if not value.isprintable():  # urllib3 would quote the whole token in its error
            raise Denied(SYSTEM, "the token holds more than one line of text")
        return value


def load_kubeconfig(path: str, configuration: Any, request_timeout_seconds: float) -> bool:
    """Load a kubeconfig into `configuration`, and return whether refreshing its credentials may block.

    Args:
        path: the file; empty for the default location.

    Raises:
        ConfigError: there is no kubeconfig, or its credential plugin did not finish in time.
    """
    library = _import_config()
    merged = _merge_kubeconfigs(path)
    if merged is None:
        raise ConfigError("no kubeconfig there")
    seconds = _plugin_timeout_seconds(request_timeout_seconds)
    entries = (getattr(entry, "value", entry) for entry in merged.value.get("users") or ())
    users = [entry["user"] for entry in entries if isinstance(entry.get("user"), dict)]
    for user in users:
        if isinstance(user.get("exec"), dict):
            user["exec"] = _with_timeout(user["exec"], seconds)
    load = partial(library.load_kube_config_from_dict, merged, client_configuration=configuration, persist_config=False)
    if not any("exec" in user or "auth-provider" in user for user in users):
        load()
        return False
    deadline = Deadline.after(seconds)
    loading = BackgroundCall[None](SYSTEM)
    loading.start(load)
    if not loading.wait(deadline) or deadline.expired():
        raise ConfigError(
            f"the credential plugin returned no token within {seconds:g} s; "
            "a larger --kubernetes-timeout-seconds gives it more time"
        )
    loading.result(deadline)
    return True


def has_kubeconfig(path: str) -> bool:
    """Return whether a file exists at `path`, or at the default location if that is empty."""
    paths = path or _import_config().kube_config.KUBE_CONFIG_DEFAULT_LOCATION
    return any(Path(each).expanduser().is_file() for each in paths.split(os.pathsep))


def current_context(path: str) -> str:
    """Return the name of a kubeconfig's current context; empty if there is no kubeconfig."""
    merged = _merge_kubeconfigs(path)
    return "" if merged is None else str(merged.value.get("current-context") or "")


def _merge_kubeconfigs(path: str) -> Any:
    """Return the merged files at `path`, or at the default location if that is empty; None if there are none."""
    kube_config = _import_config().kube_config
    return kube_config.KubeConfigMerger(path or kube_config.KUBE_CONFIG_DEFAULT_LOCATION).config


def _import_config() -> Any:
    """Return the module `kubernetes.config`, which has no types in one of the supported versions."""
    from kubernetes import config  # noqa: PLC0415 - half a second and 35 MB that `validate` must not pay

    return config


def _plugin_timeout_seconds(request_timeout_seconds: float) -> float:
    """Return a credential plugin's time limit: a multiple of the request timeout, and longer at a terminal."""
    is_interactive = sys.stdout is not None and sys.stdout.isatty()  # as the Kubernetes client decides it
    minimum = INTERACTIVE_PLUGIN_SECONDS if is_interactive else MIN_PLUGIN_SECONDS
    return max(minimum, PLUGIN_TIMEOUT_FACTOR * request_timeout_seconds)


def _with_timeout(plugin: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Return the `exec` section of a kubeconfig user, with its command wrapped in `plugin_runner`."""
    if "command" not in plugin or sys.platform == "win32":  # there the client resolves commands through a shell
        return plugin
    # -I keeps the PYTHON* variables that are meant for the plugin from affecting the runner.
    runner = ["-I", plugin_runner.__file__, str(seconds)]
    return plugin | {"command": sys.executable, "args": [*runner, plugin["command"], *(plugin.get("args") or ())]}

"""The interface of an optional feature, and the task that keeps the features' files current."""

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from trimtab._outage_log import OutageLog
from trimtab_gateway.envoy_config.config import EnvoyConfig

REFRESH_SECONDS = 0.5
"""Interval for reading the features' files. Polling also notices swapped symlinks, and works on any file system."""

log = logging.getLogger("gateway")


class Output(NamedTuple):
    """Telemetry whose loss Envoy counts, but may not log. Regular expressions name the counters."""

    failure_stats: str
    success_stats: str
    warning: str
    recovery: str


class Feature:
    """A feature that is turned on. It overrides the hooks that it needs.

    Attributes:
        flag: the option to name in the error if Envoy's configuration is not rendered; "" if that is no error.
        checks_api_keys: whether it authenticates clients.
        output: what `serve` watches for failures, if anything.
    """

    flag = ""
    checks_api_keys = False
    output: Output | None = None

    def edit(self, config: EnvoyConfig) -> None:
        """Edit the configuration and write any watched files, before Envoy starts."""

    def finish(self, config: EnvoyConfig) -> None:
        """Make the edits that must follow all others, including those of the command."""

    def refresh(self, config: EnvoyConfig) -> None:
        """Rewrite the watched files whose sources have changed. This runs in a thread, and may raise `OSError`."""

    def reload(self) -> None:
        """Handle SIGHUP, in the event loop. Log any problem, and keep the last good values."""


class Features:
    """The features that are turned on, in the order in which they edit the configuration."""

    def __init__(self, features: Sequence[Feature] = ()) -> None:
        self.enabled = list(features)
        self._config: EnvoyConfig | None = None

    def apply(self, shipped: Any, folder: Path) -> EnvoyConfig:
        """Return a copy of the parsed `envoy.yaml` with all edits, and write the watched files into a folder."""
        has_api_keys = any(feature.checks_api_keys for feature in self.enabled)
        self._config = EnvoyConfig(shipped, folder, has_api_keys=has_api_keys)
        for feature in self.enabled:
            feature.edit(self._config)
        return self._config

    def finish(self, config: EnvoyConfig) -> None:
        """Make the last edits, just before the configuration is saved."""
        for feature in self.enabled:
            feature.finish(config)

    def reload(self) -> None:
        """Handle SIGHUP."""
        log.info("received SIGHUP; rereading the files")
        for feature in self.enabled:
            feature.reload()

    async def follow_files(self) -> None:
        """Keep the watched files current until cancelled, if there are any."""
        if (config := self._config) is not None:
            watching = [feature for feature in self.enabled if type(feature).refresh is not Feature.refresh]
            await asyncio.gather(*(_follow(feature, config) for feature in watching))


async def _follow(feature: Feature, config: EnvoyConfig) -> None:
    """Refresh one feature until cancelled."""
    outage_log = OutageLog(log)
    while True:
        await asyncio.sleep(REFRESH_SECONDS)
        try:
            await asyncio.to_thread(feature.refresh, config)
        except OSError as error:
            outage_log.failed("cannot update Envoy's files, so it keeps the last ones: %s", error)
        else:
            outage_log.succeeded("Envoy's files are updated again")

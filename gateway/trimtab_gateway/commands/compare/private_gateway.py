"""Run `trimtab serve` on loopback, in its own process so that it shares no event loop with the load."""

import asyncio
import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import aiohttp

from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_gateway.runtime.child_process import POLL_SECONDS, describe_exit, start_child

START_SECONDS = 60
STOP_SECONDS = 2
MAX_WARNINGS = 10
HIDDEN_VARIABLES = ("TRIMTAB_", "OTEL_", "NOTIFY_SOCKET")
"""With these, it would use the Redis, files, trace collector or systemd unit of the user's real gateway."""
_MAIN = "import sys; from trimtab_controller.cli import main; sys.exit(main())"
_READY_LINE = re.compile(r"serving at (\S+)\n")
_FAILED_CHECKS_LINE = re.compile(
    r'^trimtab_gateway_server_combine_checks_total\{.*result="(?!equal).*\} (\S+)$', re.MULTILINE
)
_COMBINED_LINE = re.compile(r"^trimtab_gateway_server_batch_requests_sum\{.*\} (\S+)$", re.MULTILINE)


class PrivateGateway:
    """Starts `serve` with these arguments, and keeps its output in a folder.

    Attributes:
        combined_requests: those that it had answered from a combined call at the last `read_combined`.
        failed_checks: its checks that had found a difference by then.
    """

    def __init__(self, arguments: list[str], folder: Path) -> None:
        self._banner = folder / "banner"
        self._log = folder / "log"
        self.combined_requests = self.failed_checks = 0
        environment = {name: value for name, value in os.environ.items() if not name.startswith(HIDDEN_VARIABLES)}
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))
        command = [
            sys.executable,
            "-P",
            "-c",
            _MAIN,
            "serve",
            *arguments,
            "--listen=127.0.0.1:0",
            "--log-level=warning",
        ]
        with self._banner.open("wb") as banner, self._log.open("wb") as log:
            self._process = start_child(command, stdin=subprocess.DEVNULL, stdout=banner, stderr=log, env=environment)

    async def wait_for_url(self) -> str:
        """Return its URL once it accepts requests. Raise `TrimtabError` if it does not start."""
        for _ in range(round(START_SECONDS / POLL_SECONDS)):
            self.check_running()
            if match := _READY_LINE.search(self._banner.read_text(errors="replace")):
                return match[1]
            await asyncio.sleep(POLL_SECONDS)
        raise TrimtabError(f"the private gateway did not start within {START_SECONDS} s")

    def check_running(self) -> None:
        """Raise its last error if it has ended."""
        if (code := self._process.poll()) is None:
            return
        last_line = self._log.read_text(errors="replace").strip().rpartition("\n")[2].removeprefix("trimtab: ")
        if code == 2:  # it has rejected a flag
            raise ConfigError(last_line)
        raise TrimtabError(f"the private gateway {describe_exit(code)}: {last_line or 'it logged nothing'}")

    def read_warnings(self) -> list[str]:
        """Return its first warnings, such as that a flag does not apply to these servers."""
        return self._log.read_text(errors="replace").splitlines()[:MAX_WARNINGS]

    async def read_combined(self, session: aiohttp.ClientSession) -> None:
        """Update its counts from its metrics. Raise `TrimtabError` if they cannot be read."""
        url = f"{await self.wait_for_url()}/metrics"
        try:
            async with session.get(url, raise_for_status=True) as response:
                page = await response.text()
        except (aiohttp.ClientError, OSError) as error:
            raise TrimtabError(f"cannot read the private gateway's metrics: {error}") from error
        self.combined_requests = round(sum(map(float, _COMBINED_LINE.findall(page))))
        self.failed_checks = round(sum(map(float, _FAILED_CHECKS_LINE.findall(page))))

    def close(self) -> None:
        """Stop it and its Envoy. After the second signal, it does not wait for responses."""
        for stop in (self._process.terminate, self._process.terminate, self._process.kill):
            stop()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(STOP_SECONDS)

"""Submit chats as jobs over HTTP, and check that each returns its own result."""

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import requests

from lab.e2e.commands import E2eError, poll
from lab.e2e.load import READ_TIMEOUT_SECONDS
from lab.e2e.paths import ARRIVALS
from lab.e2e.verdict import OK
from lab.jsonl import JsonLinesTail
from lab.mocks.llm.api import CHAT_PATH
from lab.mocks.llm.prompts import MODEL

USER = "job"
"""Tells jobs from other requests in the servers' log of arrivals."""
MIN_OUTPUT_TOKENS = 300
"""About six seconds, so that jobs are running when a gateway ends."""
SUBMIT_INTERVAL_SECONDS = 0.5
RESULTS_TIMEOUT_SECONDS = 90.0
"""For all results together. It covers the 10 s until a killed gateway's jobs start again, and their second run."""
POLICY_TIMEOUT_SECONDS = 150.0
"""The kubelet takes a minute or two to show a changed ConfigMap to a running pod."""


class JobClient:
    """Submits jobs on new connections and without retries. Each asks for a different number of output tokens.

    Args:
        url: the gateway's scheme and address.
        key: an API key, if the gateway needs one.
        ca_file: the authority of the gateway's certificate.
    """

    def __init__(self, url: str, key: str = "", ca_file: Path | None = None) -> None:
        self._url = url
        self._headers = {"Authorization": f"Bearer {key}"} if key else {}
        self._verify = str(ca_file) if ca_file else True
        self._output_tokens_by_location: dict[str, int] = {}
        self._refusals = Counter[str]()
        self._runs = 0
        self._arrival_log = JsonLinesTail(ARRIVALS)
        self._arrival_log.read()  # skips earlier jobs

    def submit(self, min_output_tokens: int = MIN_OUTPUT_TOKENS) -> bool:
        """Submit one job, and return whether it was accepted."""
        output_tokens = min_output_tokens + len(self._output_tokens_by_location)
        messages = [{"role": "user", "content": "Hello"}]
        body = {"model": MODEL, "messages": messages, "max_tokens": output_tokens, "user": USER}
        try:
            response = self._request("POST", CHAT_PATH, "respond-async", READ_TIMEOUT_SECONDS, body)
        except requests.RequestException as error:
            self._refusals[f"submission: {type(error).__name__}"] += 1
            return False
        if response.status_code != requests.codes.accepted:
            self._refusals[f"submission: {response.status_code} {response.text[:100]}"] += 1
            return False
        self._output_tokens_by_location[response.headers["Location"]] = output_tokens
        return True

    @contextmanager
    def keep_submitting(self) -> Iterator[None]:
        """Submit jobs at a steady rate for the duration of a `with` block."""
        stopped = threading.Event()

        def submit_until_stopped() -> None:
            while not stopped.wait(SUBMIT_INTERVAL_SECONDS):
                self.submit()

        thread = threading.Thread(target=submit_until_stopped, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def collect_runs(self) -> int:
        """Return how often the servers have received this client's jobs."""
        self._runs += sum(arrival["route"] == USER for arrival in self._arrival_log.read())
        return self._runs

    def fetch_outcomes(self) -> Counter[str]:
        """Wait for all results, and count the submissions by outcome: `OK` or a description of the failure."""
        deadline = time.monotonic() + RESULTS_TIMEOUT_SECONDS
        results = Counter(self._fetch_outcome(location, deadline) for location in self._output_tokens_by_location)
        return results + self._refusals

    def _fetch_outcome(self, location: str, deadline: float) -> str:
        wait_seconds = max(round(deadline - time.monotonic()), 1)
        timeout_seconds = wait_seconds + READ_TIMEOUT_SECONDS
        try:
            response = self._request("GET", f"{location}/result", f"wait={wait_seconds}", timeout_seconds)
        except requests.RequestException as error:
            return type(error).__name__
        if response.status_code != requests.codes.ok:
            return f"{response.status_code} {response.text[:100]}"
        is_own_result = response.json()["usage"]["completion_tokens"] == self._output_tokens_by_location[location]
        return OK if is_own_result else "another job's result"

    def _request(
        self, method: str, path: str, prefer: str, timeout_seconds: float, body: object = None
    ) -> requests.Response:
        headers = {"Prefer": prefer, **self._headers}
        url = self._url + path
        return requests.request(method, url, json=body, headers=headers, verify=self._verify, timeout=timeout_seconds)


def wait_until_jobs_are_accepted(url: str, key: str = "", ca_file: Path | None = None) -> None:
    """Wait until a gateway accepts a short job and returns its result, or raise E2eError."""
    jobs = JobClient(url, key, ca_file)
    poll(lambda: jobs.submit(min_output_tokens=1), POLICY_TIMEOUT_SECONDS, interval_seconds=1)
    outcomes = jobs.fetch_outcomes()
    if not outcomes[OK]:
        raise E2eError(f"{url} completes no job: {dict(outcomes)}")

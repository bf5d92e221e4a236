from contextlib import ExitStack

import pytest
from support.job_server import JobClient, JobServer

from lab.ports import free_port
from lab.serve import Serve


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def server(stack):
    return stack.enter_context(JobServer())


@pytest.fixture
def serve(stack, tmp_path):
    """Start `trimtab serve --jobs` on the test's state folder, and return a client with the attribute `gateway`.

    Without API keys, that client is an operator unless `operators` says otherwise.
    """

    def start(*arguments, operators="local"):
        if operators and not any(each.startswith("--api-keys-file") for each in arguments):
            arguments = (*arguments, f"--jobs-operators={operators}")
        has_storage = any(each.startswith(("--redis-url", "--state-dir")) for each in arguments)
        storage = [] if has_storage else [f"--state-dir={tmp_path / 'state'}"]
        gateway = stack.enter_context(Serve(tmp_path / f"{free_port()}.log", "--jobs", *storage, *arguments))
        stack.callback(gateway.process.kill)  # a stop would wait for the jobs that a test holds
        client = JobClient(gateway.url)
        client.gateway = gateway
        return client

    return start


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One gateway and its server for the tests that leave no job behind."""
    folder = tmp_path_factory.mktemp("jobs")
    with (
        JobServer() as server,
        Serve(folder / "serve.log", server.url, "--jobs", f"--state-dir={folder}", "--jobs-headers=X-Seed") as gateway,
    ):
        client = JobClient(gateway.url)
        client.server = server
        yield client

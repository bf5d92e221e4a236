"""Two pairs of vLLM servers that all tests share, because each start is expensive."""

import subprocess

import pytest
from nixl_pair import NixlPair

from lab.real_servers import vllm
from lab.real_servers.locations import APPS


def pytest_collection_modifyitems(items):
    """Run the tests that stop a prefill server last. They pass in any order, but this one saves restarts."""
    items.sort(key=lambda item: "stop_prefill_under_load" in getattr(item, "fixturenames", ()))


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    if not vllm.PYTHON.exists():
        pytest.skip("vLLM is not installed; run `make test-release`")
    folder = tmp_path_factory.mktemp("model")
    command = [vllm.PYTHON, APPS / "random_model.py", folder]
    subprocess.run(command, env={"HF_HUB_OFFLINE": "1"}, check=True, timeout=vllm.START_TIMEOUT_SECONDS)
    return folder


@pytest.fixture(scope="session")
def default_pair(model, tmp_path_factory):
    with NixlPair(model, tmp_path_factory.mktemp("default"), failure_policy="fail") as pair:
        yield pair


@pytest.fixture(scope="session")
def keyed_recompute_pair(model, tmp_path_factory):
    with NixlPair(model, tmp_path_factory.mktemp("keyed"), failure_policy="recompute", api_key="server-key") as pair:
        yield pair

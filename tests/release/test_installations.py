"""The package works outside the checkout, at both ends of the supported Pythons and dependencies."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import requests
from support.eventually import PATIENCE_SECONDS
from support.objects import Paths, deployment
from support.redis_lab import RedisServer
from support.teams import TeamPrometheus, policy, write

from lab.mocks.mock_server import MockServer, Reply
from lab.serve import Serve

ROOT = Path(__file__).parents[2]
PYTHONS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trimtab" / "pythons"
INSTALL_TIMEOUT_SECONDS = 900


def run(*command, cwd=None, timeout=PATIENCE_SECONDS):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=timeout, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wheel_with_newest_dependencies(folder):
    run(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={folder}", cwd=ROOT)
    (wheel,) = folder.glob("*.whl")
    return [f"{wheel}[serve]"]


def wheel_with_lowest_dependencies(folder):
    # uv lowers only the requirements that it is given, so the wheel's dependencies are given too.
    lowest = [f"--requirements={ROOT}/pyproject.toml", "--extra=serve", "--resolution=lowest-direct"]
    return [*wheel_with_newest_dependencies(folder), *lowest]


def git_url_with_newest_dependencies(_folder):
    return [f"trimtab-controller[serve] @ git+{ROOT.as_uri()}", "--no-binary=trimtab-controller"]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(("3.14", wheel_with_lowest_dependencies), id="3.14, wheel, lowest"),
        pytest.param(("3.15", wheel_with_newest_dependencies), id="3.15, wheel, newest"),
        pytest.param(("3.15", git_url_with_newest_dependencies), id="3.15, git, newest"),
    ],
)
def trimtab(request, tmp_path_factory):
    """The installed command. The Git URL installs the last commit, without uncommitted changes."""
    version, list_requirements = request.param
    programs = PYTHONS / version / "bin"
    if not programs.is_dir():
        pytest.skip(f"Python {version} is not installed; run `make test-release`")
    folder = tmp_path_factory.mktemp("installation")
    run(programs / "python", "-m", "venv", "--without-pip", folder / "env")
    install = [programs / "uv", "pip", "install", f"--python={folder}/env", "--only-binary=:all:", "--compile-bytecode"]
    run(*install, *list_requirements(folder), cwd=folder, timeout=INSTALL_TIMEOUT_SECONDS)
    return str(folder / "env" / "bin" / "trimtab")


@pytest.fixture(autouse=True)
def _outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)


@pytest.fixture
def servers():
    def embed(call):
        return Reply(b"[0.5]") if call.path == "/embed" else Reply(status=404)

    with ExitStack() as stack:
        yield [stack.enter_context(MockServer(embed)).url for _ in range(2)]


def test_the_controller_publishes_weights_and_creates_an_hpa(trimtab, emulator, tmp_path):
    api = emulator.api()
    api.post("/api/v1/namespaces", {"metadata": {"name": "models"}})
    api.post(Paths("models").deployments, deployment("chat", 2))
    document = policy("chat", interval="60s", scaling={"scaleTargetRef": {"name": "chat"}})
    document["spec"]["instances"]["allow"] = ["10.0.0.0/8"]  # the series name addresses that no pod has
    write(tmp_path / "policies", chat=document)
    with RedisServer(tmp_path / "redis") as redis, redis.client() as client, TeamPrometheus() as prometheus:
        flags = [f"--prometheus-url={prometheus.url}", f"--redis-url={redis.url}"]
        flags += ["--kubernetes=kubeconfig", f"--kubeconfig={emulator.kubeconfig}"]
        flags += [f"--{system}-timeout-seconds=15" for system in ("prometheus", "redis", "kubernetes")]
        run(trimtab, "run", "--once", *flags)
        weights = dict(client.zrange("trimtab:{models/chat}:weights", 0, -1, withscores=True))
    assert sum(weights.values()) == pytest.approx(1.0, abs=0.01)
    assert [hpa["spec"]["minReplicas"] for hpa in api.get(Paths("models").hpas)["items"]] == [2]


def test_serve_answers_a_request_and_a_job(trimtab, servers, tmp_path):
    with Serve(tmp_path / "log", *servers, "--jobs", f"--state-dir={tmp_path}/state", trimtab=[trimtab]) as gateway:
        url = f"{gateway.url}/embed"
        direct = requests.post(url, json={}, timeout=PATIENCE_SECONDS)
        job = requests.post(url, json={}, headers={"Prefer": "respond-async"}, timeout=PATIENCE_SECONDS)
        result_url = f"{gateway.url}{job.headers['Location']}/result"
        stored = requests.get(result_url, headers={"Prefer": f"wait={PATIENCE_SECONDS:.0f}"}, timeout=PATIENCE_SECONDS)
    assert direct.json() == stored.json() == [0.5]


def test_compare_plays_a_file_on_both_sides(trimtab, servers, tmp_path):
    (tmp_path / "lines").write_text("".join(json.dumps({"url": "/embed", "body": {"n": n}}) + "\n" for n in range(34)))
    report = json.loads(run(trimtab, "compare", *servers, "--requests=lines", "--duration=30", "-ojson"))
    (row,) = report["workloads"]
    assert row["trimtab"]["requests"] == row["direct"]["requests"] > 0
    assert row["trimtab"]["failures"] == row["direct"]["failures"] == 0

"""Invalid CLI input gives one line per error on stderr and exit code 2, or 1 for a port in use."""

import json
import os
import socket
import subprocess
from pathlib import Path

import pytest
import yaml
from support.daemon import PROGRAM, environment

from trimtab_common.policy.jsonschema import policy_schema_text

pytestmark = pytest.mark.integration

GOOD = {
    "apiVersion": "trimtab/v1",
    "kind": "LoadPolicy",
    "metadata": {"name": "chat", "namespace": "models"},
    "spec": {"instances": {"selector": {"service": "chat"}}, "signals": {"preset": "fastapi"}, "routing": {}},
}
TEN_FAULTS = """\
apiVersion: trimtab/v2
kind: Policy
metadata: {name: UPPER, namespace: models}
spec:
  interval: 15
  mode: maybe
  instances: {selector: {service: chat}, key: "a-b"}
  signals: {preset: fastappi}
  slo: {latency: fast, quantile: 2}
  routing: {floor: 300%}
  concurrency: {perInstance: 0}
  unknown: true
"""


def scaling(name):
    spec = {**GOOD["spec"], "scaling": {"scaleTargetRef": {"name": "shared"}}}
    return {**GOOD, "metadata": {"name": name, "namespace": "models"}, "spec": spec}


def lines(done):
    assert "Traceback" not in done.stdout + done.stderr
    return done.stderr.splitlines()


@pytest.fixture
def folder(tmp_path):
    made = tmp_path / "policies"
    made.mkdir()
    return made


@pytest.fixture
def run(command, folder):
    def once(*flags, policies=folder, **environ):
        return command("run", "--kubernetes=off", "--once", f"--policies={policies}", *flags, **environ)

    return once


def test_empty_folder_is_a_one_line_error(folder, run):
    done = run()
    (line,) = lines(done)
    assert done.returncode == 2
    assert str(folder) in line


def test_missing_folder_is_a_one_line_error(tmp_path, run):
    done = run(policies=tmp_path / "gone")
    (line,) = lines(done)
    assert done.returncode == 2
    assert "gone" in line


def test_dangling_link_is_a_one_line_error(folder, run):
    (folder / "gone.yaml").symlink_to(folder / "nowhere")
    done = run()
    (line,) = lines(done)
    assert (done.returncode, "gone.yaml" in line) == (2, True)


def test_unreadable_file_is_a_one_line_error(folder, command):
    (folder / "chat.yaml").write_text(yaml.safe_dump(GOOD))
    if os.geteuid() == 0:  # may read everything, but for this
        (folder / "secret.yaml").symlink_to("/proc/self/mem")
    else:
        (folder / "secret.yaml").write_text("")
        (folder / "secret.yaml").chmod(0)
    done = command("validate", folder)
    (line,) = lines(done)
    assert (done.returncode, "secret.yaml" in line) == (2, True)


@pytest.mark.parametrize("how", ["validate", "run"])
def test_ten_errors_in_one_file_are_reported_together(folder, command, run, how):
    (folder / "bad.yaml").write_text(TEN_FAULTS)
    done = command("validate", folder) if how == "validate" else run()
    found = lines(done)
    assert done.returncode == 2
    assert len(found) >= 10
    assert all("bad.yaml:" in line for line in found)
    for field in (
        "apiVersion",
        "kind",
        "metadata.name",
        "spec.interval",
        "spec.mode",
        "spec.slo.latency",
        "spec.unknown",
    ):
        assert any(f": {field}: " in line for line in found), field


def test_two_policies_on_one_workload_are_both_named(folder, command):
    for name in ("chat", "image"):
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(scaling(name)))
    done = command("validate", folder)
    found = lines(done)
    assert done.returncode == 2
    assert any("shared" in line and "chat" in line for line in found)


def test_unknown_preset_gets_a_suggestion(folder, run):
    policy = {**GOOD, "spec": {**GOOD["spec"], "signals": {"preset": "fastappi"}}}
    (folder / "chat.yaml").write_text(yaml.safe_dump(policy))
    done = run()
    (line,) = lines(done)
    assert (done.returncode, "fastappi" in line, "fastapi" in line) == (2, True, True)


def test_errors_are_valid_json_when_json_is_requested(folder, command):
    (folder / "bad.yaml").write_text(TEN_FAULTS)
    done = command("validate", "-o", "json", folder)
    assert done.returncode == 2
    assert len(json.loads(done.stdout)["faults"]) >= 10


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        pytest.param(["--prometheus-url=ftp://x"], "--prometheus-url", id="prometheus-url"),
        pytest.param(["--redis-url=http://x"], "--redis-url", id="redis-url"),
        pytest.param(["--listen=8080"], "--listen", id="listen"),
        pytest.param(["--redis-timeout-seconds=soon"], "--redis-timeout-seconds", id="seconds"),
        pytest.param(["--log-format=xml"], "--log-format", id="choice"),
        pytest.param(["--no-such-flag"], "--no-such-flag", id="unknown-flag"),
        pytest.param(["--redis-password-file=/nonexistent"], "--redis-password-file", id="password-file"),
        pytest.param(["--kubernetes=kubeconfig", "--kubeconfig=/nonexistent"], "--kubeconfig", id="kubeconfig"),
        pytest.param(["--kubernetes=in-cluster"], "in-cluster", id="in-cluster"),
    ],
)
def test_a_wrong_flag_is_named(folder, run, flags, says):
    (folder / "chat.yaml").write_text(yaml.safe_dump(GOOD))
    done = run(*flags)
    assert done.returncode == 2
    assert says in lines(done)[-1]
    assert len(lines(done)) == 1 or lines(done)[0].startswith("usage:")


def test_missing_folder_error_names_the_flag(run):
    done = run(policies="nowhere")
    assert done.returncode == 2
    assert lines(done) == ["nowhere: there is no such folder; name another one with --policies=FOLDER"]


def test_a_wrong_variable_is_named(folder, run):
    (folder / "chat.yaml").write_text(yaml.safe_dump(GOOD))
    done = run(TRIMTAB_REDIS_URI="redis://x")
    (line,) = lines(done)
    assert (done.returncode, "TRIMTAB_REDIS_URI" in line) == (2, True)


def test_help_lists_the_allowed_values_of_a_setting(command):
    told = " ".join(command("run", "--help").stdout.split())
    assert "kubeconfig, off. [TRIMTAB_KUBERNETES]" in told
    assert "One of auto, json, console. [TRIMTAB_LOG_FORMAT]" in told
    assert "[TRIMTAB_LISTEN] default: 127.0.0.1:8080" in told
    assert "--listen" not in command("plan", "--help").stdout, "of no use there"


def test_missing_command_prints_usage(command):
    done = command()
    assert (done.returncode, lines(done)[0].startswith("usage:")) == (2, True)


def test_port_in_use_is_a_one_line_error_with_exit_code_1(folder, command):
    (folder / "chat.yaml").write_text(yaml.safe_dump(GOOD))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        done = command("run", "--kubernetes=off", f"--policies={folder}", f"--listen={address}")
    (line,) = lines(done)
    assert (done.returncode, address in line, "--listen=" in line) == (1, True, True)


@pytest.mark.parametrize("what", ["run --once --dry-run --log-format=json", "plan", "status"])
def test_each_unreachable_system_is_one_line_with_exit_code_1(folder, command, what, refusing_address):
    (folder / "chat.yaml").write_text(yaml.safe_dump(GOOD))
    away = [f"--prometheus-url=http://{refusing_address}", f"--redis-url=redis://{refusing_address}"]
    done = command(*what.split(), "--kubernetes=off", f"--policies={folder}", *away)
    assert done.returncode == 1
    told = (
        lines(done)
        if "run" not in what
        else [json.loads(x)["message"] for x in done.stdout.splitlines() if '"problem"' in x]
    )
    assert sum("Prometheus: " in line for line in told) == 1
    assert sum("Redis: " in line for line in told) == 1


def test_closed_stdout_pipe_is_not_an_error():
    with subprocess.Popen(
        [*PROGRAM, "schema"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()
    ) as process:
        process.stdout.close()
        error = process.stderr.read()
    assert (process.returncode, error) == (0, b"")


def test_the_example_policies_are_valid(command):
    done = command("validate", "policies")
    assert (done.returncode, done.stderr) == (0, "")


def test_schema_command_prints_the_committed_schema(command):
    done = command("schema")
    assert done.returncode == 0
    assert done.stdout == policy_schema_text()
    assert done.stdout == Path("policies/policy.schema.json").read_text(encoding="utf-8")


def test_version_is_printed(command):
    done = command("version")
    assert (done.returncode, done.stdout.startswith("trimtab ")) == (0, True)


def test_replay_reads_prometheus_even_when_a_journal_is_configured(command, tmp_path, refusing_address):
    asked = "replay", f"--prometheus-url=http://{refusing_address}", "--gpu-hour=2.50"
    assert (
        f"Prometheus: http://{refusing_address}: connection refused" in command(*asked, TRIMTAB_JOURNAL=tmp_path).stderr
    )
    assert "takes one POLICY" in command(*asked, f"--journal={tmp_path}").stderr

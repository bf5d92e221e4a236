"""What `validate`, `plan` and `run` say about policy files, also those that earlier releases left behind."""

import json

import pytest
from support import stored_data
from support.releases import unpack_previous_release

pytestmark = pytest.mark.integration


def test_the_policies_of_the_previous_release_load_without_warnings(command):
    done = command("validate", str(unpack_previous_release() / "policies"), "-o", "json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["faults"], report["warnings"]) == (0, [], [])


def test_a_yaml_merge_key_is_reported_once_by_each_command(command, tmp_path):
    text = "apiVersion: trimtab/v1\nkind: LoadPolicy\nmetadata: {name: a}\nspec:\n"
    text += "  instances: {selector: {service: a}}\n  signals: {preset: fastapi}\n  slo: {<<: {latency: 1s}}\n"
    (tmp_path / "a.yaml").write_text(text)
    flags = ("--kubernetes=off", f"--policies={tmp_path}")
    warning = "a.yaml:7: warning: spec.slo.<<: write the fields of `<<` here"
    done = command("validate", str(tmp_path))
    assert (done.returncode, done.stdout.count(warning)) == (0, 1)
    for name in ("plan", "status"):
        assert command(name, *flags).stderr.count(warning) == 1
    log = [json.loads(line) for line in command("run", "--once", *flags, "--log-format=json").stdout.splitlines()]
    assert [line["field"] for line in log if line["event"] == "policy outdated"] == ["spec.slo.<<"]


def test_suspicious_values_and_skipped_files_are_reported_by_validate_plan_and_run(command, tmp_path):
    folder = tmp_path / "policies"
    folder.mkdir()
    text = "apiVersion: trimtab/v1\nkind: LoadPolicy\nmetadata: {name: a}\nspec:\n"
    text += "  instances: {selector: {service: a}}\n  signals: {preset: vllm}\n  slo: {latency: 500m}\n"
    for name in ("a.yaml", "b.YAML"):
        (folder / name).write_text(text)
    flags = ("--kubernetes=off", f"--policies={folder}")
    log = command("run", "--once", *flags, "--log-format=json").stdout
    assert log.count('"policy warning"') == 2
    for output in (command("validate", str(folder)).stdout, command("plan", *flags).stderr, log):
        assert (output.count("500m means 500 minutes"), output.count("not loaded")) == (1, 1)


@pytest.mark.parametrize(("gpus", "is_valid"), [(16, True), (5, True), (4, False)], ids=["stored", "full", "too small"])
def test_the_minimums_in_a_released_gpu_pool_still_take_five_gpus(command, tmp_path, gpus, is_valid):
    text = (stored_data.FOLDER / "7c6d0f69/pools/pool.yaml").read_text()
    (tmp_path / "pool.yaml").write_text(text.replace("gpus: 16", f"gpus: {gpus}"))
    assert (command("validate", str(tmp_path / "pool.yaml")).returncode == 0) is is_valid

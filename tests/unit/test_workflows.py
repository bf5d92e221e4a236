"""The GitHub workflows test every tier and every Python version that the packages claim, before any release."""

import re
import tomllib
from pathlib import Path

import pytest
import yaml
from plugins.tiers import TIMEOUT_SECONDS

ROOT = Path(__file__).parents[2]
WORKFLOWS = ROOT / ".github" / "workflows"
CI = yaml.safe_load((WORKFLOWS / "ci.yaml").read_text())
RELEASE = yaml.safe_load((WORKFLOWS / "release.yaml").read_text())
MAKE = yaml.safe_load((WORKFLOWS / "make.yaml").read_text())
MATRIX = CI["jobs"]["make"]["strategy"]["matrix"]["include"]
CI_TIERS = [tier for tier in TIMEOUT_SECONDS if tier != "release"]


def make_target(tier):
    return "test" if tier == "fast" else f"test-{tier}"


def claimed_versions(project):
    classifiers = tomllib.loads((ROOT / project).read_text())["project"]["classifiers"]
    return set(re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers)))


@pytest.mark.parametrize("target", ["check", *map(make_target, CI_TIERS)])
def test_the_checks_and_every_shard_of_every_tier_have_a_job(target):
    shards = {job.get("shard", "1/1") for job in MATRIX if job["target"] == target}
    assert shards
    assert shards == {f"{number + 1}/{len(shards)}" for number in range(len(shards))}


def test_the_local_run_includes_every_tier_but_release():
    (targets,) = re.findall(r"^test-all:.*\n\t@\S+ \$\(FIRST\) (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    whole_tiers = {make_target(tier) for tier in CI_TIERS if tier != "slow"}
    assert set(targets.split()) == {*whole_tiers, "test-slow-foreground", "--background=test-slow-background"}
    assert "make test-all" in (ROOT / ".ci" / "run").read_text()


@pytest.mark.parametrize("project", ["pyproject.toml", "trimtab/pyproject.toml"])
def test_every_claimed_python_version_is_tested(project):
    assert {job["python"] for job in MATRIX if job["target"] == "test"} == claimed_versions(project)


def test_the_integration_tier_runs_on_the_python_of_the_image():
    (version,) = (job["python"] for job in MATRIX if job["target"] == "test-integration")
    assert f"PYTHON=python:{version}-slim" in (ROOT / "Dockerfile").read_text()


def test_every_tier_runs_with_conda_and_without_skips():
    assert CI["jobs"]["make"]["uses"] == RELEASE["jobs"]["test-release"]["uses"] == "./.github/workflows/make.yaml"
    job = MAKE["jobs"]["run"]
    install, _checkout, make = job["steps"]
    (conda,) = (volume.partition(":")[2] for volume in job["container"]["volumes"])
    assert f'echo {conda}/condabin >> "$GITHUB_PATH"' in install["run"].splitlines()
    assert 'make "$TARGET"' in make["run"].splitlines()
    assert make["env"].items() >= {"TARGET": "${{ inputs.target }}", "NO_SKIPS": "1"}.items()


def test_nothing_is_published_before_the_tests_have_passed():
    jobs = RELEASE["jobs"]
    assert jobs["ci"]["uses"] == "./.github/workflows/ci.yaml"
    assert [name for name, job in jobs.items() if "needs" not in job] == ["ci"]


def test_nothing_is_published_before_the_release_tier_has_passed():
    jobs = RELEASE["jobs"]
    assert jobs["test-release"]["with"]["target"] == "test-release"
    needs = {name: job["needs"] for name, job in jobs.items() if name != "ci"}
    assert needs == {
        "test-release": "ci",
        "build": "test-release",
        "image-and-chart": "build",
        "packages": "image-and-chart",
        "manual": "packages",
    }


@pytest.mark.parametrize(
    "command",
    ["pyproject-build", "check --strict", "make docs", "buildx build", "docker run", "helm package", "helm lint"],
)
def test_artefacts_are_built_and_checked_only_before_the_first_upload(command):
    assert [name for name, job in RELEASE["jobs"].items() if command in str(job)] == ["build"]


def test_the_job_that_builds_has_no_credentials_to_publish():
    job = RELEASE["jobs"]["build"]
    assert job["permissions"] == {"contents": "read"}
    assert "secrets." not in str(job)


@pytest.mark.parametrize("name", ["image-and-chart", "packages", "manual"])
def test_a_job_that_publishes_has_only_the_checked_files(name):
    upload = RELEASE["jobs"]["build"]["steps"][-1]
    download, *others = RELEASE["jobs"][name]["steps"]
    assert download["uses"].startswith("actions/download-artifact@")
    assert download["with"].items() <= upload["with"].items()
    assert "actions/checkout" not in str(others)


@pytest.mark.parametrize("tier", TIMEOUT_SECONDS)
def test_each_tier_has_a_make_target_that_runs_it(tier):
    (recipe,) = re.findall(rf"^{make_target(tier)}:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert f"$(PYTEST) --tier {tier}" in recipe


@pytest.mark.parametrize("workflow", [CI, RELEASE, MAKE], ids=["ci", "release", "make"])
def test_actions_are_pinned_by_hash_and_permissions_are_granted_by_job(workflow):
    actions = [step["uses"] for job in workflow["jobs"].values() for step in job.get("steps", ()) if "uses" in step]
    assert [action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)] == []
    assert workflow["permissions"] == {}


@pytest.mark.parametrize(("shard", "files"), [("1/1", "abc"), ("1/2", "ac"), ("2/2", "b")])
def test_shards_divide_the_files_among_them(pytester, shard, files):
    pytester.makepyfile(**{f"test_{name}": "def test_one(): ...\ndef test_two(): ..." for name in "abc"})
    result = pytester.runpytest_inprocess("-p", "plugins.tiers", "--collect-only", "-q", f"--shard={shard}")
    collected = re.findall(r"test_(\w)\.py::", result.stdout.str())
    assert sorted(collected) == sorted(2 * files)


@pytest.mark.parametrize("shard", ["0/2", "3/2", "1", "a/b"])
def test_an_invalid_shard_is_refused(pytester, shard):
    result = pytester.runpytest_inprocess("-p", "plugins.tiers", f"--shard={shard}")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    assert "expected a value such as 1/2" in result.stderr.str()

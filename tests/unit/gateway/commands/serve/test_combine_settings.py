"""How flags and policies turn combining on, and what they must state with it."""

from dataclasses import replace

import pytest
from support.serve_flags import ENGINE, PLAIN, UNBATCHED_ENGINE, fleet_for

from trimtab.contract import parse_ranking, ranking_document
from trimtab_common.errors import ConfigError
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.gateway_settings import gateway_settings
from trimtab_common.policy.load import load_strict

HEAD = "apiVersion: trimtab/v1\nkind: LoadPolicy\nmetadata: {name: team}\n"
CLUSTER = "instances: {selector: {job: a}}, signals: {preset: fastapi}"
SLOTS = "concurrency: {perInstance: 1}"


@pytest.fixture
def settings_for(tmp_path):
    def settings_for(flags, spec=""):
        (tmp_path / "policy.yaml").write_text(f"{HEAD}spec: {{{spec}}}")
        policy = [f"--policy={tmp_path}/policy.yaml"] if spec else []
        return fleet_for("127.0.0.1:8000", *flags.split(), *policy).common

    return settings_for


def publish(spec):
    (loaded,) = load_strict([PolicyFile("policy.yaml", f"{HEAD}spec: {{{CLUSTER}, {spec}}}".encode())])
    fields = {"policy": "a/b", "seq": 1, "published_at": 0, "valid_for": 1, "limit": None, "panic": False}
    return ranking_document(**fields, endpoints=[], settings=gateway_settings(loaded.policy.spec))


@pytest.mark.parametrize(
    ("flags", "spec", "expected"),
    [
        ("--slots=1", "", (False, None)),
        ("--slots=1 --combine", "", (True, None)),
        ("--slots=1 --combine --combine-limit=64", "", (True, 64)),
        ("--combine", SLOTS, (True, None)),
        ("--slots=1", "routing: {combine: true, combineLimit: 8}", (True, 8)),
        ("--slots=1 --combine", "routing: {combine: false}", (False, None)),
    ],
    ids=str,
)
def test_flags_complete_the_policy(settings_for, flags, spec, expected):
    settings = settings_for(flags, spec)[PLAIN]
    assert (settings.combine, settings.combine_limit) == expected


@pytest.mark.parametrize(
    ("flags", "spec", "cause"),
    [
        ("--combine", "", "--combine needs slots.*--slots"),
        ("", "routing: {combine: true}", "routing.combine needs slots"),
        ("--combine", "concurrency: {perInstance: 1, adaptive: true}", "needs slots"),
        ("--combine --no-admission", SLOTS, "--combine has no effect with --no-admission"),
        ("--combine --slots=1 --balancer=envoy", "", "--combine needs the picker"),
        ("--balancer=envoy", "routing: {combine: true}", "routing.combine needs the picker"),
        ("--slots=1 --combine-limit=4", "", "--combine-limit has no effect"),
        ("--slots=1", "routing: {combineLimit: 4}", "routing.combineLimit has no effect"),
    ],
    ids=str,
)
def test_serve_refuses_a_setting_that_could_not_take_effect(settings_for, flags, spec, cause):
    with pytest.raises(ConfigError, match=cause):
        settings_for(flags, spec)


@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        ("routing: {combine: true}", "concurrency.perInstance"),
        (f"{SLOTS}, routing: {{combine: true, balancer: envoy}}", "`routing.combine` needs the picker"),
        (f"{SLOTS}, routing: {{combineLimit: 4}}", "no effect without `combine: true`"),
        (f"{SLOTS}, routing: {{combine: true, combineLimit: 1}}", "combineLimit"),
    ],
)
def test_the_controller_refuses_a_setting_that_could_not_take_effect(spec, cause):
    with pytest.raises(ConfigError, match=cause):
        publish(spec)


def test_a_ranking_carries_the_settings_only_if_they_are_set():
    settings = parse_ranking(publish(f"{SLOTS}, routing: {{combine: true, combineLimit: 8}}")).gateway_settings
    assert (settings.combine, settings.combine_limit, settings.slots) == (True, 8, 1)
    assert "combine" not in publish(f"{SLOTS}, routing: {{}}")


def test_slots_cover_an_engine_only_with_combining_and_if_it_does_not_batch(settings_for):
    without = settings_for("--slots=2")
    assert without[UNBATCHED_ENGINE] == without[ENGINE]
    settings = settings_for("--slots=2 --combine")
    assert settings[ENGINE] == replace(without[ENGINE], combine=True)
    admission = replace(without[ENGINE].admission, slots=2)
    assert settings[UNBATCHED_ENGINE] == replace(settings[ENGINE], slots=2, admission=admission, notices=())

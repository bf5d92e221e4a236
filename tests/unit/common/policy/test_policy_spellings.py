"""Policies as people write them: accepted spellings, warnings, look-alike characters and skipped files."""

import pytest
from test_policy_schema import SCHEMA, accepts

from trimtab_common.errors import PolicyError
from trimtab_common.policy import skipped
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import deserialize_policies, load_files, load_paths, serialize_policies
from trimtab_common.policy.store import PolicyStore
from trimtab_common.policy.yaml import read_documents

BASE = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: a, namespace: models}
spec:
  instances: {selector: {service: a}}
  signals: {preset: vllm}
"""
SCALING = "scaling: {scaleTargetRef: {name: a}, %s}"
SCHEDULE = SCALING % "minReplicas: 2, schedules: [{name: s, minReplicas: 3, to: '23:00', %s}]"
DAYS = SCHEDULE % "from: '08:00', timezone: UTC, %s"


def policy(line):
    return f"{BASE}  {line}\n"


def load(text):
    return load_files([PolicyFile("p.yaml", text.encode())])


def spelling(template, typed, canonical):
    return pytest.param(policy(template % typed), policy(template % canonical), id=typed)


def replaced(old, typed, canonical):
    return pytest.param(BASE.replace(old, typed), BASE.replace(old, canonical), id=typed)


@pytest.mark.parametrize(
    ("typed", "canonical"),
    [
        spelling("slo: {%s}", "latency: 500 ms", "latency: 500ms"),
        spelling("slo: {%s}", "ttft: 2 Seconds", "ttft: 2s"),
        spelling("slo: {%s}", "errors: 1 %", "errors: 1%"),
        spelling("slo: {%s}", "errors: '0.02'", "errors: 0.02"),
        spelling("slo: {%s}", "quantile: p99", "quantile: 0.99"),
        spelling("routing: {%s}", "validFor: 1h 30min", "validFor: 90m"),
        spelling("routing: {%s}", "slowStart: 0", "slowStart: 0s"),
        spelling("%s", "mode: Observe", "mode: observe"),
        spelling("concurrency: {%s}", "adaptive: yes", "adaptive: true"),
        spelling("concurrency: {%s}", "adaptive: 'false'", "adaptive: false"),
        spelling("concurrency: {%s}", "max: 10.0", "max: 10"),
        spelling(SCALING, "maxReplicas: '10'", "maxReplicas: 10"),
        spelling(SCALING, "maxReplicas: {from: '4', to: '9'}", "maxReplicas: {from: 4, to: 9}"),
        spelling(SCALING, "cpu: {target: 70%, between: [50 %, '85']}", "cpu: {target: 70, between: [50, 85]}"),
        spelling(SCALING, "memory: {target: 60%}", "memory: {target: 60}"),
        spelling(SCALING, "steps: {percent: 10%}", "steps: {percent: 10}"),
        spelling(DAYS, "days: [Monday, sat-sun]", "days: [mon, sat, sun]"),
        spelling(DAYS, "days: Tues", "days: [tue]"),
        spelling(DAYS, "dates: 2026/12/1", "dates: [2026-12-01]"),
        spelling(SCHEDULE, "from: 8 PM, timezone: asia/shanghai", "from: '20:00', timezone: Asia/Shanghai"),
        replaced("vllm", "vLLM", "vllm"),
        replaced("models", "2026", "'2026'"),
        replaced("service: a", "version: 1.10, canary: True", "version: '1.10', canary: 'True'"),
        pytest.param("\ufeff" + BASE.replace("\n", "\r\n"), BASE, id="BOM and CRLF"),
    ],
)
def test_unambiguous_spellings_are_accepted_by_the_loader_and_the_json_schema(typed, canonical):
    loaded = load(typed)
    assert (loaded.faults, loaded.warnings) == ((), ())
    assert loaded.policies[0].policy == load(canonical).policies[0].policy
    assert deserialize_policies(serialize_policies(loaded.policies))[0].policy == loaded.policies[0].policy
    (document,), _ = read_documents(typed.encode(), "p.yaml")
    assert accepts(SCHEMA, document.value)


@pytest.mark.parametrize(
    "line",
    [
        "interval: 2M",
        "interval: '15'",
        "slo: {errors: '5'}",
        "concurrency: {max: 010}",
        "concurrency: {max: 10%}",
        "concurrency: {adaptive: 1}",
        "concurrency: {queue: false}",
        SCALING % "cpu: {target: 0.7}",
        SCALING % "cpu: {target: 1.0}",
        DAYS % "days: [monkey]",
        SCHEDULE % "from: 8, timezone: UTC",
        SCHEDULE % "from: '08:00:30', timezone: UTC",
    ],
)
def test_ambiguous_values_are_refused(line):
    assert len(load(policy(line)).faults) == 1


def test_the_kind_is_accepted_in_any_case():
    assert load(BASE.replace("LoadPolicy", "loadpolicy")).policies[0].policy.kind == "LoadPolicy"


def test_labels_and_annotations_are_accepted_but_not_stored():
    loaded = load(BASE.replace("models}", "models, labels: {app.io/v: 1.2, b: }, annotations: {note: private}}"))
    assert (loaded.faults, loaded.warnings) == ((), ())
    assert serialize_policies(loaded.policies) == serialize_policies(load(BASE).policies)


@pytest.mark.parametrize(
    ("line", "field"),
    [
        ("routing: null", "routing"),
        ("concurrency: ~", "concurrency"),
        ("slo: null", "slo"),
        (SCALING % "steps: null", "scaling.steps"),
        (SCALING % "demand: ", "scaling.demand"),
        ("slo: {latency: 500m}", "slo.latency"),
        ("slo: {itl: 5m}", "slo.itl"),
        ("slo: {itl: 50s}", "slo.itl"),
        ("routing: {slowAbove: 300m}", "routing.slowAbove"),
        ("interval: 500m", "interval"),
        (SCALING % "warmUp: 250m", "scaling.warmUp"),
        (SCALING % "steps: {lowerEvery: 5ms}", "scaling.steps.lowerEvery"),
        ("slo: {errors: 1}", "slo.errors"),
        ("slo: {quantile: 0.95%}", "slo.quantile"),
        ("routing: {floor: 1}", "routing.floor"),
        (SCALING % "cpu: {target: 1}", "scaling.cpu.target"),
        ("routing:", None),
        ("slo: {latency: 2m, errors: 100%}", None),
        ("slo: {latency: 8h20m}", None),
        (SCALING % "idleAfter: 120m, demand: null, cpu: null", None),
    ],
)
def test_only_suspicious_values_get_a_warning_and_the_policy_stays_in_force(line, field):
    loaded = load(policy(line))
    assert len(loaded.policies) == 1
    assert [(warning.line, warning.field) for warning in loaded.warnings] == ([(7, f"spec.{field}")] if field else [])


def test_suspicious_values_keep_their_meaning_beside_a_capped_value():
    loaded = load(
        policy("routing: null\n  slo: {latency: 500m, errors: 1}\n  concurrency: {perInstance: '300', max: 200}")
    )
    spec = loaded.policies[0].policy.spec
    assert (spec.routing is not None, spec.slo.latency, spec.slo.errors) == (True, 30_000, 1)
    assert len(loaded.warnings) == 4


@pytest.mark.parametrize(
    ("query", "warnings"), [("sum\u00a0(up)", 1), ('up{model="a\uff0cb"}', 0)], ids=["syntax", "string"]
)
def test_a_lookalike_character_in_query_syntax_gets_a_warning(query, warnings):
    loaded = load(BASE.replace("vllm", f"vllm, rate: {{query: '{query}'}}"))
    assert (len(loaded.policies), len(loaded.warnings)) == (1, warnings)


def test_typographic_quotes_around_a_selector_value_get_a_warning():
    (warning,) = load(BASE.replace("service: a", "service: \u201ca\u201d")).warnings
    assert "U+201C" in warning.message


@pytest.mark.parametrize(
    ("text", "line", "code_point"),
    [
        pytest.param(policy("mode\uff1a observe\n\n  # note\n  routing: {}"), 7, "FF1A", id="colon"),
        pytest.param(policy("routing:\n    floor\uff1a 10%"), 8, "FF1A", id="colon in the only field of a section"),
        pytest.param(policy(DAYS % "days: [mon\uff0ctue]"), 7, "FF0C", id="comma in a list"),
        pytest.param(policy("slo: {ttft: 2s\uff0c itl: 50ms}"), 7, "FF0C", id="comma in a mapping"),
        pytest.param(policy("slo: {errors: 1\uff05}"), 7, "FF05", id="percent sign"),
        pytest.param(BASE + "\u3000mode: observe\n", 7, "3000", id="indentation"),
        pytest.param(policy("mode: observe\u200b"), 7, "200B", id="invisible"),
    ],
)
def test_a_lookalike_character_is_named_with_its_line(text, line, code_point):
    fault, *repeated = load(text).faults
    assert all(str(other) == str(fault) for other in repeated)
    assert (fault.line, f"U+{code_point}" in fault.message) == (line, True)
    assert "write [mon]" not in fault.message


@pytest.mark.parametrize(
    "name", ["b.YAML", "b.yaml.txt", "b.json", "b", ".b.yaml", "kustomization.yaml", "team/prod/b.yaml", "x.yaml/b.yml"]
)
def test_a_policy_file_that_is_not_loaded_gets_a_warning(tmp_path, name):
    path = tmp_path / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(BASE.replace("name: a", "name: b"))
    with pytest.raises(PolicyError, match="warning: not loaded"):
        PolicyStore(tmp_path).load()
    (tmp_path / "a.yaml").write_text(BASE)
    loaded = load_paths([tmp_path])
    assert (len(loaded.policies), loaded.faults) == (1, ())
    assert [warning.file for warning in loaded.warnings] == [str(path)]
    named = load_paths([path, tmp_path])
    assert (len(named.policies), named.warnings) == (2, ())


def test_files_without_policies_get_no_warning_unless_there_are_too_many_to_check(tmp_path, monkeypatch):
    (tmp_path / "team").mkdir()
    (tmp_path / "team/loop").symlink_to(tmp_path)
    (tmp_path / "team/kustomization.yaml").write_text("kind: Kustomization")
    (tmp_path / "README.md").write_text(BASE)
    (tmp_path / "a.yaml").write_text(BASE)
    assert load_paths([tmp_path]).warnings == ()
    monkeypatch.setattr(skipped, "MAX_SUBFOLDER_ENTRIES", 1)
    assert "too many files" in load_paths([tmp_path]).warnings[0].message

"""What `validate` says about fields without effect, implausible model names, and fields in the wrong form or place."""

import json

import pytest

from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import deserialize_policies, load_files, serialize_policies
from trimtab_common.policy.presets import load_preset
from trimtab_common.signals import Signal
from trimtab_controller.cli import main
from trimtab_controller.observe.prometheus.promql import optional_queries_for, signal_queries_for

SCALING = "scaling: {scaleTargetRef: {name: a}, %s}"
SCHEDULE = "schedules: [{name: night, from: '22:00', to: '06:00', timezone: UTC, minReplicas: %d}]"


def policy_text(signals, *sections, instances=""):
    lines = [f"instances: {{selector: {{service: a}}, {instances}}}", f"signals: {{preset: {signals}}}", *sections]
    spec = "".join(f"  {line}\n" for line in lines)
    return f"apiVersion: trimtab/v1\nkind: LoadPolicy\nmetadata: {{name: a}}\nspec:\n{spec}"


def load(signals, *sections, instances=""):
    text = policy_text(signals, *sections, instances=instances)
    return load_files([PolicyFile("a.yaml", text.encode())])


def warned_fields(loaded):
    assert loaded.faults == ()
    return [warning.field.removeprefix("spec.") for warning in loaded.warnings]


@pytest.mark.parametrize(
    ("signals", "sections", "field"),
    [
        ("vllm", ["routing: {maxShare: 60%}"], "routing.maxShare"),
        ("fastapi", ["routing: {maxShare: 60%, prefixAware: true}"], "routing.maxShare"),
        ("vllm", ["routing: {maxShare: 60%, floor: 5%, slowStart: 2m, prefixAware: false}"], None),
        ("vllm", ["routing: {floor: 5%}"], "routing.floor"),
        ("vllm", ["routing: {slowStart: 2m}"], "routing.slowStart"),
        ("vllm", ["routing: {slowStart: 0s, maxShare: null}"], None),
        ("vllm", ["routing: {slowAbove: 9s}"], "routing.slowAbove"),
        ("vllm", ["routing: {ejectAfter: 1m}"], "routing.ejectAfter"),
        ("vllm", ["routing: {slowAbove: 9s, ejectAfter: 1m}", "concurrency: {}"], None),
        ("fastapi", ["routing: {slowAbove: 9s, ejectAfter: 1m}"], None),
        ("kubernetes", ["routing: {slowAbove: 9s}"], "routing.slowAbove"),
        ("kubernetes", ["slo: {latency: 1s}"], "slo.latency"),
        ("kubernetes", ["slo: {latency: 1s}", "concurrency: {adaptive: true}"], None),
        ("fastapi, errors: null", ["slo: {errors: 2%}"], "slo.errors"),
        ("fastapi", ["concurrency: {adaptive: true, min: 8, max: 8}"], "concurrency.adaptive"),
        ("fastapi", ["concurrency: {adaptive: true, perInstance: 300}"], None),
        ("vllm", ["slo: {latency: 20s}", "routing: {}", "concurrency: {}", "admission: {}"], "admission"),
        ("tgi", ["slo: {latency: 20s}", "routing: {}", "concurrency: {}", "admission: {}"], None),
        ("fastapi", [SCALING % "minReplicas: 3, maxReplicas: 3, demand: {}"], "scaling.demand"),
        ("fastapi", [SCALING % "minReplicas: 3, maxReplicas: 3, warmUp: 2m"], "scaling.warmUp"),
        ("fastapi", [SCALING % "minReplicas: 0, maxReplicas: 1, idleAfter: 1h, warmUp: 2m"], None),
        ("fastapi", [SCALING % f"minReplicas: 4, {SCHEDULE % 2}"], "scaling.schedules[0].minReplicas"),
        ("fastapi", [SCALING % f"minReplicas: 4, {SCHEDULE % 5}"], None),
        ("fastapi", [SCALING % f"minReplicas: 0, idleAfter: 1h, {SCHEDULE % 1}"], None),
    ],
)
def test_a_field_gets_a_warning_only_where_it_has_no_effect(signals, sections, field):
    assert warned_fields(load(signals, *sections)) == ([field] if field else [])


@pytest.mark.parametrize(
    ("sections", "seconds", "fix"),
    [
        pytest.param(["routing: {validFor: 29s}"], 30, "write `validFor: 30s`", id="below two intervals"),
        pytest.param(["routing: {validFor: 30s}"], 30, None, id="two intervals"),
        pytest.param(["interval: 1m", "routing: {validFor: 90s}"], 120, "write `validFor: 120s`", id="a long interval"),
        pytest.param(["interval: 10m", "routing: {}"], 1200, None, id="not stated"),
    ],
)
def test_a_ranking_stays_valid_for_two_intervals(sections, seconds, fix):
    loaded = load("fastapi", *sections)
    assert loaded.policies[0].policy.spec.valid_for == seconds
    assert [warning.message.partition(": with")[0] for warning in loaded.warnings] == ([fix] if fix else [])


@pytest.mark.parametrize(("stated", "warned"), [("300", True), ("'300'", True), ("200", False)])
def test_one_instance_gets_no_more_than_the_maximum_of_all(stated, warned):
    loaded = load("fastapi", "routing: {}", f"concurrency: {{perInstance: {stated}, max: 200}}")
    assert loaded.policies[0].policy.spec.stated_slots == 200
    assert warned_fields(loaded) == ["concurrency.perInstance"] * warned


@pytest.mark.parametrize(("value", "is_disabled"), [("", False), ("null", True)], ids=["blank", "null"])
def test_a_blank_signal_gets_a_warning_and_keeps_the_presets_query(value, is_disabled):
    loaded = load(f"triton, cpu: {value}")
    assert (Signal.CPU in loaded.policies[0].policy.spec.signals.disabled()) is is_disabled
    assert warned_fields(loaded) == ([] if is_disabled else ["signals.cpu"])
    (restored,) = deserialize_policies(serialize_policies(loaded.policies))
    assert restored.policy == loaded.policies[0].policy


def test_an_allowlist_needs_routing():
    assert warned_fields(load("fastapi", instances="allow: [10.0.0.0/8]")) == ["instances.allow"]
    assert warned_fields(load("fastapi", "routing: {}", instances="allow: [10.0.0.0/8]")) == []


@pytest.mark.parametrize("signal", Signal)
@pytest.mark.parametrize(
    "sections",
    [[], ["routing: {prefixAware: true}"], ["slo: {ttft: 2s, itl: 1s}"], [SCALING % "minReplicas: 1"]],
    ids=["alone", "routing", "slo", "scaling"],
)
def test_a_query_gets_a_warning_exactly_if_the_controller_never_sends_it(signal, sections):
    loaded = load(f"vllm, {signal}: {{query: 'mine * $quantile'}}", *sections)
    arguments = loaded.policies[0].policy, load_preset("vllm")
    sent = [*signal_queries_for(*arguments), *optional_queries_for(*arguments)]
    is_sent = any("mine" in query.template for query in sent)
    assert warned_fields(loaded) == ([] if is_sent else [f"signals.{signal}"])


def load_models(*names):
    return load("vllm", f"routing: {{models: {json.dumps(names)}}}")


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        *((f"a{mark}b", "does not separate names") for mark in ",;|\uff0c\u3001\uff1b\u060c\u061b\u1363\u30fb"),
        ("a, b", "does not separate names"),
        *((name, "no wildcards") for name in ("*", "llama-*", "qwen.*", "gpt-?", "\uff0a", "^a$", "all")),
        *((name, "whitespace") for name in (" a", "a\n", "a\u00a0", "a b", "a\u3000b")),
        *(
            (name, "quotation mark")
            for name in ("'a'", '"a"', "`a`", "\u201ca\u201d", "\u00aba\u00bb", "\u300ca\u300d")
        ),
        *((name, "invisible") for name in ("a\u200b", "\ufeffa", "\u202ea", "a\ufe0f", "a\x1bb")),
        *((name, "placeholder") for name in ("${MODEL}", "$MODEL", "{{ .Values.model }}", "<your-model>")),
        ("llama\u20133", "with `-`"),
        ("\uff51wen", "with `q`"),
        ("ll\u0430ma", "CYRILLIC"),
        ("[a]", "contains `[`"),
        ("http://llm:8000/v1", "not a URL"),
        ("- a", "punctuation"),
    ],
)
def test_a_model_name_that_no_client_would_send_gets_a_warning_and_stays_in_force(name, advice):
    loaded = load_models("good", name)
    assert warned_fields(loaded) == ["routing.models[1]"]
    assert advice in loaded.warnings[0].message
    assert loaded.warnings[0].message.isprintable()
    assert loaded.policies[0].policy.spec.routing.models == ["good", name]


def test_real_model_names_get_no_warning():
    names = [
        "Qwen/Qwen3-8B",
        "llama3.1:8b-q4_K_M",
        "/models/a/",
        "./a.gguf",
        "s3://b/m",
        "m@v2",
        "command-r+",
        "all-MiniLM",
    ]
    other_scripts = [
        "\u901a\u4e49\u5343\u95ee-7B",
        "\u043c\u043e\u0434\u0435\u043b\u044c-1",
        "\u092e\u0949\u0921\u0932",
    ]
    assert warned_fields(load_models(*names, *other_scripts)) == []


def test_a_repeated_model_name_gets_a_warning():
    assert warned_fields(load_models("a", "b", "a")) == ["routing.models[2]"]


@pytest.mark.parametrize(
    ("section", "fix"),
    [
        ("admission: true", "to enable it, write `admission: {}`"),
        ("admission: on", "to enable it, write `admission: {}`"),
        ("admission: false", "to disable it, remove the section"),
        ("admission: {enabled: true}", "`admission: {}` enables it"),
        ("admission: 5s", "write `admission: {maxWait: 5s}`"),
        ("routing: enabled", "write `routing: {}`"),
        ("concurrency: 32", "write `concurrency: {perInstance: 32}`"),
        ("slo: 2s", "its fields are latency, ttft"),
        (SCALING % "demand: false", "write `demand: null`"),
        ("models: [a]", "move it to spec.routing.models"),
        ("model: a", "move it to spec.routing.models"),
        ("minReplicas: 2", "move it to spec.scaling.minReplicas"),
        ("ttft: 2s", "move it to spec.signals.ttft or spec.slo.ttft"),
        ("routing: {admission: {}}", "move it to spec.admission"),
        ("concurrency: {maxWait: 1s}", "move it to spec.admission.maxWait"),
        ("mod: observe", "did you mean mode?"),
        (SCALING % "min: 2", "unknown field; did you mean minReplicas?"),
        (SCALING % "Max: 9", "unknown field; did you mean maxReplicas?"),
        (SCALING % "target: {name: a}", "unknown field; did you mean scaleTargetRef?"),
        (SCALING % "replicas: 2", "unknown field; did you mean minReplicas or maxReplicas?"),
        ("routing: {after: 1m}", "unknown field; did you mean ejectAfter?"),
    ],
)
def test_a_section_in_the_wrong_form_or_place_gets_its_fix(section, fix):
    (fault,) = load("vllm", section).faults
    assert fix in fault.message


@pytest.mark.parametrize(
    ("signals", "sections", "words"),
    [
        ("vllm", [], "assuming ttft 2s and itl 100ms; set slo.ttft and slo.itl"),
        ("vllm", ["slo: {quantile: p99}"], "assuming ttft 2s and itl 100ms;"),
        ("vllm, itl: null", [], "assuming ttft 2s; set slo.ttft to"),
        ("tgi", [], "assuming latency 20s for whole responses, because no query measures ttft or itl"),
        ("fastapi", ["routing: {prefixAware: true}"], "assuming latency 20s"),
        ("llama-cpp", [], "no query measures a latency"),
        ("vllm", ["routing: {}", "concurrency: {}", "admission: {}"], "Admission control uses only the targets"),
    ],
)
def test_validate_names_the_targets_assumed_for_an_llm(signals, sections, words, tmp_path, capsys):
    path = tmp_path / "a.yaml"
    path.write_text(policy_text(signals, *sections))
    assert main(["validate", str(path)]) == 0
    assert words in capsys.readouterr().out
    assert main(["validate", str(path), "-o", "json"]) == 0
    (warning,) = json.loads(capsys.readouterr().out)["warnings"]
    assert warning["field"] == "spec.slo"
    assert words in warning["message"]


@pytest.mark.parametrize(("signals", "slo"), [("vllm", "{itl: 1s}"), ("tgi", "{latency: 20s}"), ("fastapi", "{}")])
def test_validate_assumes_nothing_for_stated_targets_or_other_servers(signals, slo, tmp_path, capsys):
    (tmp_path / "a.yaml").write_text(policy_text(signals, f"slo: {slo}"))
    assert main(["validate", str(tmp_path)]) == 0
    assert capsys.readouterr().out == "1 policy, no errors\n"

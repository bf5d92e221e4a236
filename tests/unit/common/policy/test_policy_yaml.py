"""The strict YAML 1.2 reader reports each error with its line, and never raises."""

import string

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from trimtab_common.policy import yaml as strict
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_common.policy.yaml import MAX_BYTES, read_documents


def values(text):
    documents, faults = read_documents(text.encode(), "f.yaml")
    assert faults == ()
    return [document.value for document in documents]


def messages(text):
    data = text if isinstance(text, bytes) else text.encode()
    return [str(fault) for fault in read_documents(data, "f.yaml")[1]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "message"),
    [
        pytest.param("[a]: b", "a field name must be text", id="list-key"),
        pytest.param("a: 1\nb: 2\na: 3\n", "f.yaml:3: a: given twice; the first one is on line 1", id="duplicate"),
        pytest.param("a: {b: 1, b: 2}", "a.b: given twice", id="nested-duplicate"),
        pytest.param("a: !!python/object:os.system x", "is not supported", id="python-tag"),
        pytest.param("a: !mine x", "the tag !mine is not supported", id="custom-tag"),
        pytest.param("a: !!set {x: }", "the tag !!set is not supported", id="set-tag"),
        pytest.param("a: !!timestamp 2026-01-01", "the tag !!timestamp is not supported", id="date-tag"),
        pytest.param("a:\n\tb: 1", "f.yaml:2: not valid YAML: a tab cannot indent YAML; use spaces", id="tab"),
        pytest.param("a: [1, 2", "not valid YAML", id="unclosed"),
        pytest.param("a: *nowhere", "not valid YAML", id="unknown-alias"),
        pytest.param('a: "\\ud800"', "an unpaired surrogate", id="surrogate"),
        pytest.param("a: 1\nb: \x07", "f.yaml:2: the character U+0007 is not allowed", id="control-character"),
        pytest.param(b"a: \xff\n", "f.yaml:1: the file is not UTF-8 text (byte 0xff)", id="latin-1"),
        pytest.param(b"\x00\x01\x02\x80", "not UTF-8 text", id="binary"),
        pytest.param("[" * 100_000, "nested deeper", id="deep-flow"),
        pytest.param("".join(" " * i + "a:\n" for i in range(200)), "nested deeper", id="deep-block"),
        pytest.param("a: &a [*a]", "nested deeper", id="self-reference"),
        pytest.param(b" " * (MAX_BYTES + 1), "larger than", id="huge"),
        pytest.param("%YAML 1." + "9" * 5000 + "\n--- a", "not valid YAML", id="absurd-version"),
        pytest.param('a: "\\UFFFFFFFF"', "not valid YAML", id="absurd-escape"),
    ],
)
def test_ambiguous_yaml_constructs_are_errors(text, message):
    found = messages(text)
    assert any(message in line for line in found), found
    assert all("\n" not in line for line in found)


def test_billion_laughs_expansion_is_bounded():
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 30)]
    assert "more than 20000 values" in messages("\n".join(lines))[0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("", [], id="empty"),
        pytest.param("# only a comment\n", [], id="comment"),
        pytest.param("---\n---\n", [], id="empty-documents"),
        pytest.param("a: 1\n---\nb: 2\n", [{"a": 1}, {"b": 2}], id="two-documents"),
        pytest.param("\ufeffa: 1", [{"a": 1}], id="byte-order-mark"),
        pytest.param("a: true\nb: False\nc: ~\nd:\n", [{"a": True, "b": False, "c": None, "d": None}], id="words"),
        pytest.param("[0, -7, 1.5, 1.5e+3, 1e3]", [[0, -7, 1.5, 1500.0, 1000.0]], id="numbers"),
        pytest.param("a: 'on'\nb: \"7\"\nc: !!str 12", [{"a": "on", "b": "7", "c": "12"}], id="quoted"),
        *(
            pytest.param(f"a: {text}\n{text}: 1", [{"a": text, text: 1}], id=text[:20])
            for text in (
                *("on", "off", "yes", "No", "012", "-012", "1:30", "08:00", "1_000", "0x1F", "2026-12-24"),
                *("500ms", "1%", ".inf", ".nan", "1.0e+400", "9" * 600),
            )
        ),
        pytest.param("a: {<<: {p: 1, q: 2}, q: 3}", [{"a": {"p": 1, "q": 3}}], id="merges"),
    ],
)
def test_plain_values_are_read(text, expected):
    assert values(text) == expected


def test_line_numbers_are_tracked_for_fields_and_items():
    (document,), _ = read_documents(b"a:\n  b: 1\n  c:\n    - x\n    - y\n", "f.yaml")
    assert document.line_of(("a", "b")) == 2
    assert document.line_of(("a", "c", 1)) == 5
    assert document.line_of(("a", "missing", "deeper")) == 1
    assert document.line_of(("nowhere",)) == 1


def test_empty_value_is_distinguished_from_null():
    (document,), _ = read_documents(b"a:\nb: null\n", "f.yaml")
    assert document.empty == {("a",)}


def test_earlier_documents_survive_a_broken_one():
    documents, faults = read_documents(b"a: 1\n---\nb: [\n", "f.yaml")
    assert [document.value for document in documents] == [{"a": 1}]
    assert len(faults) == 1


yaml_like = st.text(
    alphabet=st.sampled_from(string.ascii_letters[:6] + string.digits[:4] + "-:,.[]{}#&*!|>'\"%@` \n\t<?~=_\\"),
    max_size=200,
)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    st.one_of(
        st.binary(max_size=300),
        st.text(max_size=200).map(lambda t: t.encode("utf-8", "surrogatepass")),
        yaml_like.map(str.encode),
    )
)
@example(b"? ")
@example(b"!<tag:yaml.org,2002:int> x")
@example(b"a: !!float")
@example(b"=: =")
@example(b'"\\x"')
def test_yaml_reader_never_raises(data):
    documents, faults = read_documents(data, "f.yaml")
    for fault in faults:
        assert fault.line >= 1
        assert "\n" not in str(fault)
        str(fault).encode()
    assert isinstance(documents, tuple)


def test_dotted_paths_stay_on_one_line():
    assert strict.dotted(("spec", "between", 0)) == "spec.between[0]"
    assert strict.dotted(("a\nb",)) == "a\\nb"


MERGED = """\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: a}
spec:
  instances: {selector: &labels {service: a, namespace: models}}
  signals: {preset: fastapi}
  slo: &slo {latency: 1s, errors: 2%}
---
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: b}
spec:
  instances: {selector: {service: b}}
  signals: {preset: fastapi}
  slo:
    <<: [&near {latency: 3s}, {latency: 9s, errors: 5%}]
    quantile: 0.5
"""


def test_yaml_merge_keys_are_applied_and_own_fields_win():
    found = load_files([PolicyFile("p.yaml", MERGED.encode())])
    assert found.faults == ()
    slo = found.policies[1].policy.spec.slo
    assert (slo.latency, slo.errors, slo.quantile) == (3.0, 0.05, 0.5)
    (warning,) = found.warnings
    assert str(warning) == "p.yaml:16: warning: spec.slo.<<: write the fields of `<<` here; YAML 1.2 has no merges"


def test_nested_yaml_merges_are_bounded():
    lines = ["a0: &a0 {x: 1}", *(f"a{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 9)}]}}" for n in range(1, 12))]
    (fault,) = load_files([PolicyFile("p.yaml", "\n".join(lines).encode())]).faults
    assert "more than" in fault.message


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_names_the_encoding(encoding):
    documents, faults = read_documents("\ufeffa: clé\r\n".encode(encoding), "f.yaml")
    assert ([document.value for document in documents], faults) == ([{"a": "clé"}], ())

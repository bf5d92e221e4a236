"""The model of Flux's build. The expected texts are the output of Flux's own library, fluxcd/pkg/envsubst 1.7.1."""

from pathlib import Path

import pytest

from lab.cluster.flux_build import OPT_OUT, SubstitutionError, copy_artifact, expand, substitute

VARIABLES = {"cluster": "prod"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("${cluster}", "prod"),
        ("a${unset}b${1}", "ab"),
        ("${password:?has none}", "has none"),
        ("${unset:=a} ${unset:-b} ${unset=c} ${unset:+d} ${cluster:+e}", "a b c d prod"),
        ("$$ $$$ $${cluster}", "$ $$ ${cluster}"),
        (r"$cluster $(cat x) $1 $@ '%d+$' \\ \/", r"$cluster $(cat x) $1 $@ '%d+$' \\ \/"),
    ],
)
def test_only_braces_and_double_dollars_are_substituted(text: str, expected: str) -> None:
    assert expand(text, VARIABLES) == expected


@pytest.mark.parametrize("text", ["${__dashboard.uid}", "${cluster", "${}"])
def test_a_malformed_expression_fails_the_build(text: str) -> None:
    with pytest.raises(SubstitutionError):
        expand(text, VARIABLES)


@pytest.mark.parametrize(
    ("metadata", "variables", "expected"),
    [
        ({}, VARIABLES, "in prod"),
        ({}, {}, "in ${cluster}"),
        ({"labels": {OPT_OUT: "disabled"}}, VARIABLES, "in ${cluster}"),
        ({"annotations": {OPT_OUT: "disabled"}}, VARIABLES, "in ${cluster}"),
    ],
)
def test_an_object_is_substituted_only_with_a_variable_and_without_the_opt_out(
    metadata: dict[str, object], variables: dict[str, str], expected: str
) -> None:
    manifest = {"metadata": metadata, "data": {"file": "in ${cluster}"}}
    assert substitute(manifest, variables)["data"] == {"file": expected}


def test_an_artifact_has_no_symbolic_links_and_keeps_a_packaged_chart(tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    (repository / "folder").mkdir(parents=True)
    for name in ("chart.tgz", "chart.tar.gz"):
        (repository / name).touch()
    (repository / "folder/link").symlink_to("..")
    artifact = copy_artifact(repository, tmp_path / "artifact")
    assert {path.name for path in artifact.rglob("*")} == {"folder", "chart.tgz"}

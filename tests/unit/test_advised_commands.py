"""No kubectl write reaches users without a row in the table that the cluster tier follows under load."""

import pytest
from support.advice_table import MENTIONS, TABLE, advising_files, find_writes
from support.pages import ROOT

LISTED = {write for writes in TABLE.values() for write in writes}


def test_every_advised_write_is_in_the_table():
    found = {(str(path.relative_to(ROOT)), text) for path in advising_files() for text in find_writes(path)}
    listed = {(write.place, text) for write in LISTED for text in write.find()}
    assert found - listed == MENTIONS.keys(), "add new advice to TABLE in tests/support/advice_table.py"


def test_each_entry_of_the_table_names_exactly_one_write():
    assert {write: write.find() for write in LISTED if len(write.find()) != 1} == {}


@pytest.mark.parametrize(
    ("name", "text", "writes"),
    [
        ("page.md", "```sh\nkubectl -n models patch hpa llm -p '{}'\n```", ["kubectl -n models patch hpa llm -p '{}'"]),
        ("page.zh.md", "运行 `kubectl edit so/llm`。", ["kubectl edit so/llm"]),
        ("page.md", "`kubectl rollout restart deploy/llm`", ["kubectl rollout restart deploy/llm"]),
        ("page.md", "`kubectl -n models rollout status deploy/llm`, `kubectl apply -k fleet`", []),
        ("hold.py", 'why = f"run kubectl -n {space} " f"scale {kind} {name}"', ["kubectl -n {} scale {} {}"]),
        ("hold.py", 'why = f"run {annotate_command(kind)}"', ["annotate_command(kind)"]),
        ("hold.py", '"""Undo a `kubectl scale deployment`."""', []),
    ],
)
def test_writes_are_found_in_blocks_sentences_and_messages(tmp_path, name, text, writes):
    path = tmp_path / name
    path.write_text(text)
    assert find_writes(path) == writes

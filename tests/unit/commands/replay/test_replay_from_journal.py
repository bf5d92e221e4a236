"""`replay --journal` runs recorded inputs through the current policy."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from journal_world import KEY, NOW

from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.settings import Settings
from trimtab_controller.commands.replay.from_journal import replay_journal
from trimtab_controller.journal.read import records_after
from trimtab_controller.replay.journal_replay import snapshot_of


def replayed(settings, capsys, **more):
    assert replay_journal(settings, KEY, since=more.pop("since", None), as_json=True, now=NOW) == 0
    return json.loads(capsys.readouterr().out)


def edit(settings, before, now):
    path = Path(settings.policies) / "model-service.yaml"
    text = path.read_text()
    assert before in text
    path.write_text(text.replace(before, now))


def test_unchanged_policy_replays_without_differences(settings, capsys):
    shown = replayed(settings, capsys)
    assert (shown["records"], shown["replayed"], shown["differ"]) == (3, 3, [])


def test_edited_policy_shows_which_decisions_would_differ(settings, capsys):
    edit(settings, "concurrency: {}", "concurrency: {perInstance: 9}")
    edit(settings, "routing: {}", "routing: {floor: 100%}")
    shown = replayed(settings, capsys)
    numbers = {name: pair for step in shown["differ"] for name, pair in step["numbers"].items()}
    assert numbers["limit"]["now"] > numbers["limit"]["then"]
    assert abs(numbers["weight a"]["now"] - 1 / 3) < abs(numbers["weight a"]["then"] - 1 / 3)
    assert replay_journal(settings, "model-service", since="2026-11-27T14:00:10Z", as_json=False, now=NOW) == 0
    text = capsys.readouterr().out
    assert text.startswith(
        "models/model-service  2 of 2 records replayed, 2026-11-27T14:00:15Z to 2026-11-27T14:00:30Z"
    )
    assert "other numbers in 2 of them: limit 1 times, weight 6 times" in text


def test_journal_record_decodes_to_its_original_snapshot(settings):
    records = list(records_after(Path(settings.journal), KEY, 0.0))
    snapshot = snapshot_of(records[-1])
    b = next(i for i in snapshot.instances if i.name == "b")
    assert {s.value: type(x).__name__ for s, x in b.signals.items()} == {
        "latency": "Fresh", "rate": "Fresh", "errors": "Absent", "cpu": "Fresh", "inFlight": "Fresh",
    }  # fmt: skip
    assert snapshot.hpa.value.spec.max_replicas == 10
    assert snapshot.queue.value.depth == 40
    assert sum(snapshot.published.value.weights.values()) == pytest.approx(1.0)


@pytest.mark.parametrize(
    ("more", "since", "error", "words"),
    [
        pytest.param({"journal": ""}, None, ConfigError, "replay needs a journal", id="no journal"),
        pytest.param(
            {},
            "1s ago",
            TrimtabError,
            "nothing was changed or held for models/model-service since 1s ago",
            id="nothing since",
        ),
        pytest.param({}, "soon", ConfigError, "invalid time", id="no time"),
    ],
)
def test_replay_errors_are_one_clear_line(settings, more, since, error, words):
    with pytest.raises(error, match=words):
        replay_journal(replace(settings, **more), KEY, since=since, as_json=False, now=NOW)


def test_policy_that_exists_only_in_the_journal_cannot_be_replayed(settings, tmp_path):
    (tmp_path / "none").mkdir()
    (Path(settings.policies) / "model-service.yaml").replace(tmp_path / "none" / "x.txt")
    empty = Settings(policies=str(tmp_path / "none"), journal=settings.journal)
    with pytest.raises(ConfigError):
        replay_journal(empty, KEY, since=None, as_json=False, now=NOW)

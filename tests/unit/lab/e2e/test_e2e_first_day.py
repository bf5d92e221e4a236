"""What the first-day suite of `make e2e` takes from the manual, and when it passes."""

from lab.e2e import first_day
from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.install import first_day_commands
from lab.e2e.options import parse_options
from lab.e2e.verdict import Results


def test_the_first_day_suite_runs_by_default_and_on_its_own():
    alone = parse_options(["--suite", "first-day"])
    assert parse_options([]).first_day
    assert alone.first_day
    assert not any((alone.scenarios, alone.has_fastapi_model, alone.bare, alone.celery))


def test_the_manual_has_the_five_commands_with_the_service_and_the_bounds_that_the_suite_expects():
    commands = [command.split() for command in first_day_commands()]
    assert [words[1] for words in commands] == ["replay", "init", "apply", "status", "explain"]
    low, high = first_day.BOUNDS
    assert {f"--enforce={first_day.MODEL.name}", f"--replicas={low}-{high}", f"--image={TRIMTAB_IMAGE}"} < {
        *commands[1]
    }


def test_one_unmet_expectation_fails_the_run_and_is_named():
    verdict = first_day.judge("status", {"it ranks": True, "it shows the HPA": None})
    assert verdict.failure == "expected that it shows the HPA"
    assert not Results(first_day=[verdict], is_complete=True).has_passed


def test_a_warning_about_a_service_is_not_its_row():
    assert first_day.find_row("SERVICE  HOURS\nmodels/chat  144  at most 90\n", "models/chat")
    assert not first_day.find_row("trimtab: reading 6 hours of models/chat\nmodels/chat  failed\n", "models/chat")

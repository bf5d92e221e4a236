"""Which scenarios `make e2e` runs."""

from itertools import product

import pytest

from lab.e2e import events, install, options, runner
from lab.e2e.options import DISRUPTIONS, OUTAGES, Scenario, parse_options


def select(command_line):
    return parse_options(command_line.split()).scenarios


def test_the_default_run_has_every_disruption_in_every_outage():
    expected = {Scenario("quickstart", down, event) for down, event in product(OUTAGES, DISRUPTIONS)}
    assert expected <= set(select(""))


def test_the_default_run_starts_a_gateway_of_each_installation_while_everything_is_down():
    assert {Scenario(name, "all", "gateway-start") for name in options.INSTALLS} <= set(select(""))


def test_an_outage_and_an_event_select_one_scenario():
    assert select("--down redis --event rollout") == [Scenario("quickstart", "redis", "rollout")]


def test_an_installation_alone_selects_its_part_of_the_default_run():
    assert select("--event upgrade") + select("--install quickstart") + select("--install helm") == select("")


def test_flags_select_combinations_outside_the_default_run_once_and_in_a_fixed_order():
    assert select("--install helm --down redis none --down redis --event readiness") == [
        Scenario("helm", "none", "readiness"),
        Scenario("helm", "redis", "readiness"),
    ]


@pytest.mark.parametrize(
    ("command_line", "has_gateway", "has_scaling", "has_demand"),
    [
        ("", True, True, True),
        ("--suite gateway", True, False, False),
        ("--suite scaling", False, True, False),
        ("--suite demand", False, False, True),
        ("--event rollout", True, False, False),
        ("--suite gateway scaling --event rollout", True, True, False),
    ],
)
def test_all_suites_run_unless_a_flag_selects_some(command_line, has_gateway, has_scaling, has_demand):
    selected = parse_options(command_line.split())
    assert (bool(selected.scenarios), selected.scaling, selected.demand) == (has_gateway, has_scaling, has_demand)


def test_the_blocking_suite_runs_by_default_and_on_its_own():
    alone = parse_options(["--suite", "blocking"])
    assert parse_options([]).blocking
    assert alone.blocking
    assert not any((alone.scenarios, alone.scaling, alone.demand, alone.bare))


def test_the_workers_suite_runs_by_default_and_on_its_own():
    alone = parse_options(["--suite", "workers"])
    assert parse_options([]).workers
    assert alone.workers
    assert alone.has_fastapi_model
    assert not any((alone.scenarios, alone.scaling, alone.demand, alone.blocking, alone.bare))


def test_the_threaded_suite_runs_by_default_and_on_its_own():
    alone = parse_options(["--suite", "threaded"])
    assert parse_options([]).threaded
    assert alone.threaded
    assert alone.has_fastapi_model
    assert not any((alone.scenarios, alone.scaling, alone.demand, alone.blocking, alone.workers, alone.bare))


def test_a_gateway_flag_without_the_gateway_suite_is_rejected(capsys):
    with pytest.raises(SystemExit):
        select("--suite scaling --down redis")
    assert "apply only to the gateway suite" in capsys.readouterr().err


def test_every_choice_on_the_command_line_is_implemented():
    assert {*options.INSTALLS, options.UPGRADE.install} == set(install.INSTALLERS)
    assert set(options.OUTAGES) == set(runner.OUTAGES)
    assert set(options.EVENTS) == set(events.EVENTS)

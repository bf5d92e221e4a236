"""How `trimtab compare --combine` compares results, and what it advises."""

import asyncio
import base64
import json
import struct

import pytest
from support.refusing import refusing_socket

from trimtab_controller.cli import main
from trimtab_gateway.combining.comparison import measure_difference
from trimtab_gateway.commands.compare.combining import advise
from trimtab_gateway.commands.compare.differences import Differences
from trimtab_gateway.commands.compare.player import Request
from trimtab_gateway.commands.compare.responses import Result
from trimtab_gateway.commands.compare.verdict import Pair, Round
from trimtab_gateway.profiles.catalog import shipped_profiles


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        pytest.param([[1, 0]], [[1.0, 0.0]], 0, id="equal"),
        pytest.param([[0.6, 0.8]], [[0.8, 0.6]], 0.08**0.5, id="unit vectors"),
        pytest.param([1000.5], [1001.5], 1 / 1001.5, id="large numbers"),
        pytest.param([1e-9], [-1e-9], 2e-7, id="near zero"),
        pytest.param([{"at": 900, "score": 0.5}], [{"at": 900, "score": 0.4}], 0.2, id="beside a large field"),
        pytest.param(["cat"], ["dog"], 1, id="label"),
        pytest.param([[1, 2]], [[1, 2, 0]], 1, id="padded"),
        pytest.param([1.0], [float("nan")], 1, id="NaN"),
        pytest.param([1.0], None, 1, id="missing"),
    ],
)
def test_the_difference_is_relative_to_the_results_size(first, second, difference):
    assert measure_difference(first, second) == pytest.approx(difference)


def differences_of(*rounds):
    """Play rounds of one request, each as whether it goes through the gateway, and its embedding."""
    differences = Differences(shipped_profiles().http.combine_rules)
    for number, (is_combined, embedding) in enumerate(rounds):
        body = json.dumps({"data": [{"embedding": embedding}], "id": number, "usage": {"tokens": number}}).encode()
        send = differences.record(lambda _, body=body: asyncio.sleep(0, Result(body=body)), is_combined=is_combined)
        asyncio.run(send(Request("/v1/embeddings", {}, line=7)))
        differences.update()
    return differences


def pairs_of(gains=(2, 2, 2), failures=0):
    def play(seconds, failures=0):
        return Round([Result(latency_seconds=1)] * 50 + [Result(failure="timeout")] * failures, seconds)

    return [Pair(play(1 / gain, failures), play(1)) for gain in gains]


def encoded(*numbers):
    return base64.b64encode(struct.pack(f"<{len(numbers)}f", *numbers)).decode()


EQUAL = [(False, [1.0, 0.0]), (True, [1.0, 0.0])]


@pytest.mark.parametrize(
    ("rounds", "pairs", "combined", "conclusion"),
    [
        pytest.param(EQUAL, pairs_of(), 9, "Turn --combine on", id="equal"),
        pytest.param([(False, encoded(1, 0)), (True, encoded(1, 1e-4))], pairs_of(), 9, "Turn", id="base64"),
        pytest.param([(True, [1, 0.01]), (False, [1.0, 0.0])], pairs_of(), 9, "Turn", id="bfloat16"),
        pytest.param([(True, [1, 0.1]), (False, [1.0, 0.0])], pairs_of(), 9, "off: it changes", id="changed"),
        pytest.param([*EQUAL, (False, [1, 0.1]), (True, [1, 0.1])], pairs_of(), 9, "even without", id="random model"),
        pytest.param(EQUAL, pairs_of(), 0, "off: no request was combined", id="none combined"),
        pytest.param(EQUAL[1:], pairs_of(), 9, "could not be compared", id="none compared"),
        pytest.param(EQUAL, pairs_of(failures=5), 9, "off: more requests fail", id="failures"),
        pytest.param(EQUAL, pairs_of([1.05] * 3), 9, "off: these requests gain little", id="small gain"),
        pytest.param(EQUAL, pairs_of([0.9, 3, 1.2]), 9, "within the spread", id="unsteady gain"),
        pytest.param(EQUAL, pairs_of([2]), 9, "too few rounds", id="one round"),
        pytest.param(EQUAL, [], 9, "too few rounds", id="no round"),
    ],
)
def test_combining_is_advised_only_if_it_is_faster_with_equal_results(rounds, pairs, combined, conclusion):
    assert conclusion in advise(pairs, differences_of(*rounds), combined).describe().splitlines()[-1]


@pytest.mark.parametrize("combined", [0, 9])
def test_a_failed_check_of_the_gateway_speaks_against_combining(combined):
    advice = advise(pairs_of(), differences_of(*EQUAL), combined, failed_checks=1)
    assert not advice.recommended
    assert "changes the results" in advice.reason


def test_the_report_has_the_gain_and_the_line_with_the_largest_difference():
    text = advise(pairs_of(), differences_of(*EQUAL, (True, [0.8, 0]), (True, [0.9, 0])), 9).describe()
    assert "2.00 times" in text
    assert "in 3 results: 0.2, for line 7" in text


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        (["--combine"], "--combine needs --requests"),
        (["--combine-limit=4"], "no effect without --combine"),
        (["--combine", "--requests=copies"], "needs different requests"),
    ],
    ids=str,
)
def test_a_run_that_could_show_nothing_is_refused(flags, cause, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "copies").write_text('{"url": "/v1/embeddings", "body": {"input": "a"}}\n' * 9)
    with refusing_socket() as first, refusing_socket() as second:
        assert main(["compare", first, second, *flags]) == 2
    assert cause in capsys.readouterr().err

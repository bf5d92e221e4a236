"""The workloads and the scoring of the LLM routing benchmark."""

import json
from collections import Counter
from dataclasses import replace
from itertools import islice

import pytest

from bench.llm_routing.results import Comparison, Outcome, Setup, summarize
from bench.llm_routing.traces import TraceRow
from bench.llm_routing.workloads import WORKLOADS, Run, TracePaths, group_conversations
from bench.report import Report
from lab.llm.prompts import BLOCK_TOKENS, BLOCK_WORDS, chain_blocks, chat_body, tokenize

SYNTHETIC = TracePaths()


def first_turns(name, seed=1, paths=SYNTHETIC):
    workload = replace(WORKLOADS[name], seconds=40.0)
    return [turn for user in Run(workload, seed, paths).users() for turn in islice(user, 2)]


@pytest.mark.parametrize("name", WORKLOADS)
def test_a_seed_determines_the_traffic_and_another_seed_changes_it(name):
    turns, other = first_turns(name), first_turns(name, seed=2)
    assert turns == first_turns(name)
    assert [turn.pause_seconds for turn in turns] != [turn.pause_seconds for turn in other]
    assert not {turn.blocks[0] for turn in turns} & {turn.blocks[0] for turn in other}
    assert all(0 <= len(turn.blocks) * BLOCK_TOKENS - turn.input_tokens < BLOCK_TOKENS for turn in turns)


def test_unshared_requests_have_no_block_in_common():
    blocks = [block for turn in first_turns("unshared") for block in turn.blocks]
    assert len(set(blocks)) == len(blocks)


def test_most_hot_requests_share_one_long_prefix():
    turns = first_turns("hot")
    [(prefix, requests)] = Counter(turn.blocks[:32] for turn in turns).most_common(1)
    assert len(prefix) == 32
    assert requests > len(turns) / 2


def test_agents_that_replay_the_same_session_share_only_the_system_prompt(tmp_path):
    path = tmp_path / "agents.jsonl"
    path.write_text(json.dumps([[0, 30 * BLOCK_TOKENS, 10, list(range(30))]]))
    first, *others = first_turns("agents", paths=TracePaths(agents=path))
    assert all(set(first.blocks) & set(other.blocks) == set(first.blocks[:20]) for other in others)


def test_a_chat_trace_that_is_too_short_is_rejected(tmp_path):
    path = tmp_path / "chats.jsonl"
    path.write_text(json.dumps({"timestamp": 0, "input_length": 9, "output_length": 9, "hash_ids": [0]}))
    with pytest.raises(ValueError, match="the chat trace has 1 requests"):
        first_turns("chats", paths=TracePaths(chats=path))


def test_a_common_system_prompt_does_not_join_conversations():
    rows = [TraceRow(0, 0, 0, blocks) for blocks in ([0, 1], [0, 2, 3], [0, 4], [0, 2, 5, 6])]
    assert group_conversations(rows) == [[rows[0]], [rows[1], rows[3]], [rows[2]]]


def test_prompts_have_the_same_tokens_as_far_as_their_blocks_agree():
    one, other = (tokenize(chat_body(1, chain_blocks(labels, ""), 3 * BLOCK_TOKENS, 1)) for labels in ("abc", "abd"))
    assert len(one) == 3 * BLOCK_WORDS
    assert one[: 2 * BLOCK_WORDS] == other[: 2 * BLOCK_WORDS]
    assert one[2 * BLOCK_WORDS] != other[2 * BLOCK_WORDS]


GOOD = Outcome(at=400.0, input_tokens=100, server=0, ttft_seconds=1.0, mean_itl_seconds=0.05, succeeded=True)


def result(name, outcomes):
    return summarize(Run(WORKLOADS[name], 1, SYNTHETIC), outcomes, speedup=1.0)


def test_failed_and_slow_requests_are_bad_and_the_warm_up_is_not_counted():
    bad = [replace(GOOD, succeeded=False), replace(GOOD, ttft_seconds=5.1), replace(GOOD, mean_itl_seconds=0.11)]
    summary = result("chats", [GOOD, replace(GOOD, at=1.0), *bad])
    assert (summary.slo_attainment, summary.failed) == (0.25, 1)


def test_checks_compare_with_the_best_peer_and_with_one_gateway():
    good_requests = {Setup("trimtab", 1): 9, Setup("envoy", 1): 5, Setup("smg", 1): 10, Setup("trimtab", 3): 9}
    report = Report("test")
    Comparison({setup: [result("chats", [GOOD] * n)] for setup, n in good_requests.items()}).add_checks(report)
    assert [(check["value"], check["ok"]) for check in report.checks] == [(pytest.approx(0.9), False), (1.0, True)]

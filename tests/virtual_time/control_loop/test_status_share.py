"""With cache-aware routing, `status` shows each server's measured share, or says why there is none."""

import json
import re

import pytest

from lab.no_skew import NO_SKEW
from trimtab_controller.commands.status import status


@pytest.fixture
def show(world, capsys):
    """Return a function that gives the text and the JSON of `status`, after the chat servers have changed."""

    def show(*changes, prefix_aware=True):
        world.write_chat_policy(routing={"prefixAware": prefix_aware})
        (world.policies / "plain.yaml").unlink()
        world.start_controller()
        servers = [server for server in world.scraper.servers if server.labels.get("service") == "chat"]
        for server, change in zip(servers, changes, strict=True):
            vars(server).update(change)
        world.clock.advance(20)
        outputs = []
        for as_json in (False, True):
            capsys.readouterr()
            assert status(world.settings(), as_json=as_json, watch_seconds=None, clock=world.clock, skew=NO_SKEW) == 0
            outputs.append(capsys.readouterr().out)
        return outputs[0], json.loads(outputs[1])["policies"][0]["traffic_share"]

    return show


def test_share_is_each_servers_part_of_the_request_rate(show):
    text, share = show({"rps": 15.0}, {"rps": 5.0}, {"rps": 0.0})
    assert re.search("WEIGHT +SHARE +STATE", text)
    assert dict(re.findall(r"(chat-\d) .* (\d+%) +serving", text)) == {"chat-0": "75%", "chat-1": "25%", "chat-2": "0%"}
    assert share == {"by_instance": {"chat-0": 0.75, "chat-1": 0.25, "chat-2": 0.0}, "not_measured": None}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ([{"rps": 0.0}] * 3, "no recent requests"),
        ([{}, {"exports": False}, {}], "no request rate for chat-1"),
        ([{"exports": False}] * 3, "no server reports a request rate"),
    ],
    ids=["idle", "one rate is missing", "no rates"],
)
def test_share_is_not_measured_without_the_total_rate(show, changes, reason):
    text, share = show(*changes)
    assert f"SHARE is not measured: {reason}" in text
    assert share == {"by_instance": {}, "not_measured": reason}


def test_table_has_no_share_column_while_the_weights_divide_the_traffic(show):
    text, share = show({}, {}, {}, prefix_aware=False)
    assert "SHARE" not in text
    assert len(share["by_instance"]) == 3

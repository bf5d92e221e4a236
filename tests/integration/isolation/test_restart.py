"""A killed controller resumes from its stored state."""

import json
from functools import partial

import pytest
from support.teams import policy, write

pytestmark = pytest.mark.integration

SLOW = "10.0.0.3:80"


def say(answer, query):
    """One instance takes 40 times as long as the others."""
    said = answer(query)
    for row in said["data"]["result"] if "team_latency" in query else ():
        row["value"][1] = "2.0" if row["metric"]["instance"] == SLOW else "0.05"
    return said


def test_ejected_instance_stays_ejected_after_a_controller_crash(house):
    house.prometheus.say = partial(say, house.prometheus.answer)
    write(house.policies, chat=policy("chat", slo={"latency": "500ms"}, routing={"ejectAfter": "3s"}))

    def ranking():
        return json.loads(house.look.get("trimtab:{models/chat}:ranking") or "{}")

    def state():
        return next((row["state"] for row in ranking().get("endpoints", ()) if row["instance"] == SLOW), None)

    controller = house.start_controller()
    states = [state()]
    for _ in range(4):
        house.run_ticks(1)
        states.append(state())
    assert states.index("ejected") == 3
    controller.kill()
    seq = ranking()["seq"]
    house.start_controller()
    assert ranking()["seq"] == seq + 1
    assert state() == "ejected"
    assert house.look.pttl("trimtab:{models/chat}:state") == 899_500

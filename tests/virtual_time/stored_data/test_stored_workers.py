"""A controller continues from what e33abd55 stored for the workers of a list, in the middle of a backlog.

That release wrote `workers.json`, which must never be regenerated. Its eleven replicas start 2.26 tasks a second each.
"""

import json

from support import stored_data
from support.decide.backlog_world import bare_policy, bare_workers, readings
from support.decide.decide_world import hpa, scale, snapshot

from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.backlog import BacklogFlow

STORED = (stored_data.FOLDER / "e33abd55/workers.json").read_text()
MEMORY = json.loads(STORED)["memory"]


def test_all_but_the_pace_of_the_former_steps_is_kept():
    converted = (".backlog.lasting.", ".backlog.had_flow", ".backlog.checkpoint", ".clients.backlog")
    assert [path for path in stored_data.changed_paths(STORED) if not any(part in path for part in converted)] == []
    state = decode_state(STORED, "models/m", MEMORY["at"])
    assert state.replicas.backlog.lasting_size == MEMORY["replicas"]["backlog"]["lasting"]["replicas"]
    assert state.clients.tasks.full_share == MEMORY["clients"]["backlog"]["full_share"]


def test_the_replicas_go_on_without_a_drop_or_a_spike():
    state = decode_state(STORED, "models/m", MEMORY["at"])
    policy = bare_policy(backlog={"celery": ["tasks"]}, slo={"latency": "60s"})
    desired = set()
    for tick in range(1, 13):
        fields = readings(flow=BacklogFlow(15.0, 0, 0)) | {"hpa": hpa(11, 20), "scale": scale(11)}
        plan, state = decide(policy, snapshot(bare_workers(11), MEMORY["at"] + 15.0 * tick, **fields), state)
        desired.add(plan.desired_replicas)
    assert desired == {11}

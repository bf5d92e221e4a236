"""The running controller holds a raised minimum, reports the manifest that states it, and releases the hold."""

import contextlib
import io
from unittest import mock

from test_inherited_minimum import HPAS, create_hpa

from lab.no_skew import NO_SKEW
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status

SCALING = {"scaleTargetRef": {"name": "chat"}, "minReplicas": 3}


def output_of(command, world, **options):
    output = io.StringIO()
    keep_logging = mock.patch(f"{command.__module__}.configure")
    with keep_logging, contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        command(world.settings(), as_json=False, clock=world.clock, skew=NO_SKEW, **options)
    return output.getvalue()


def test_a_raised_minimum_is_held_and_reported_until_the_policy_only_observes(world):
    def spec():
        return world.store.get(HPAS, world.namespace, "chat")["spec"]

    create_hpa(world, "helm")
    world.write_chat_policy(scaling=SCALING)
    controller = world.start_controller()
    assert (spec()["minReplicas"], spec()["behavior"]["scaleDown"]) == (3, {"selectPolicy": "Disabled"})
    assert controller.lines("scale-down hold")

    warning = f"the manifest of HPA {world.chat} states minReplicas"
    assert warning in output_of(plan, world)
    shown = output_of(status, world, watch_seconds=None)
    assert warning in shown
    assert "scale-down held" in shown

    world.write_chat_policy(scaling=SCALING, mode="observe")
    world.run_ticks(1)
    assert "behavior" not in spec()

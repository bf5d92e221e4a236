"""Admission control beside none, on short versions of the benchmark's scenes."""

import pytest

from bench.simulated_gateway.scenes import Scene, Traffic, steady, tool_calls
from bench.simulated_gateway.simulation import Simulation


def play(scene, *, has_admission=True):
    return Simulation(scene, 7, has_admission=has_admission).play()


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param(Scene(steady(147, 4), servers=6), id="fast servers near their capacity"),
        pytest.param(Scene(steady(47, 10, delayed_share=1.0), gateways=3), id="downloads, three gateways"),
        pytest.param(Scene(steady(60, 5, input_tokens=(4000, 4000)), servers=1, ranks=8), id="data-parallel ranks"),
        pytest.param(Scene(tool_calls(4, 20)), id="withheld output"),
        pytest.param(Scene(steady(45, 10, is_streaming=False)), id="not streamed"),
        pytest.param(Scene(Traffic(((5, 150), (15, 42))), warm_up_seconds=15), id="after a burst"),
    ],
)
def test_a_load_that_the_fleet_can_serve_is_not_refused(scene):
    result = play(scene)
    assert result.refused < 0.01
    assert result.within_slo > 0.98


def test_an_overloaded_fleet_keeps_serving_at_its_capacity_within_both_targets():
    scene = Scene(steady(100, 15), warm_up_seconds=10)
    assert play(scene, has_admission=False).goodput_rps == 0
    assert play(scene).goodput_rps > 50


def test_a_non_streaming_batch_of_low_priority_leaves_room_for_streams():
    batch = steady(60, 12, input_tokens=(2000, 2000), output_tokens=(20, 20), is_streaming=False, priority="low")
    scene = Scene(steady(2, 12, input_tokens=(300, 300)), batch, servers=1)
    assert play(scene, has_admission=False).within_slo < 0.5
    assert play(scene).within_slo >= 0.9

"""Which Events reach `kubectl describe hpa`."""

from support.fake_kube import StubKube

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_controller.act.events import ADOPTED, BURST, HELD, EventRecorder
from trimtab_controller.model.snapshot import HpaSpec, HpaView


def posted(recorder, name, reason, about):
    live = HpaView(HpaSpec("Deployment", "web", 1, 2, ()), name, "models")
    recorder.record("models/web", live, reason, "note", Deadline.after(5, VirtualClock()), about=about)


def test_each_adopted_hpa_has_its_event_in_a_fleet_of_any_size():
    kube = StubKube()
    recorder = EventRecorder(kube, "trimtab", clock=VirtualClock())
    for number in range(40):
        posted(recorder, "noisy", HELD, f"reason {number}")
    for number in range(200):
        posted(recorder, f"llm-{number}", ADOPTED, "adopted")
    of = [event["regarding"]["name"] for event in kube.created]
    assert of.count("noisy") == BURST, "a noisy one uses up its own"
    assert len(set(of)) == 201


def test_long_event_name_is_truncated_to_the_api_limit():
    kube = StubKube()
    posted(EventRecorder(kube, "trimtab"), "a" * 199 + "-b", ADOPTED, "adopted")
    assert "-." not in kube.created[0]["metadata"]["name"]

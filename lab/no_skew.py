"""A skew reader for a controller on a virtual clock, whose distance from the real servers' clocks is intended."""

from typing import override

from trimtab_common.deadline import Deadline
from trimtab_controller.observe.kubernetes.pod_times import PodTimes
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.prometheus.clock_skew import ClockSkew
from trimtab_controller.observe.skew_reader import SkewReader


class _UnmeasuredSkew(ClockSkew):
    @override
    def update(self, deadline: Deadline) -> bool:
        return False


class _UntranslatedPodTimes(PodTimes):
    @override
    def translate(self, policy: str, view: KubeView, at: float) -> KubeView:
        return view


class _NoSkew(SkewReader):
    @override
    def track_server(self, server: PrometheusServer) -> ClockSkew:
        return _UnmeasuredSkew(server)

    @override
    def track_pods(self) -> PodTimes:
        return _UntranslatedPodTimes()


NO_SKEW = _NoSkew()

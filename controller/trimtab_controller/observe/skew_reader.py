"""The observer's source of corrections for clocks that differ from the controller's."""

from trimtab_controller.observe.kubernetes.pod_times import PodTimes
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.prometheus.clock_skew import ClockSkew


class SkewReader:
    """Creates the trackers that measure the skew of each Prometheus server's clock, and of the cluster's."""

    def track_server(self, server: PrometheusServer) -> ClockSkew:
        """Return a tracker of one server's skew."""
        return ClockSkew(server)

    def track_pods(self) -> PodTimes:
        """Return a translator of the pods' timestamps."""
        return PodTimes()


MEASURED_SKEW = SkewReader()

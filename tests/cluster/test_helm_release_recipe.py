"""The recipe of docs/gitops.md for a Flux HelmRelease keeps a raised minimum, with Trimtab stopped.

Each test reads the autoscaler's minimum after each release. test_gitops_recipes.py shows that the pods follow it.
"""

import pytest
from acceptance_world import World
from test_gitops_recipes import PEAK, Site, idle_keda, snippet

from lab.cluster.gitops import HelmRelease, Manifest

pytestmark = pytest.mark.usefixtures("hpa_controller")

NAME = "llm"
CHART_MINIMUM = 2
BOUNDS = {
    "HorizontalPodAutoscaler": ("minReplicas", "maxReplicas"),
    "ScaledObject": ("minReplicaCount", "maxReplicaCount"),
}


class Service:
    """A model whose chart has the page's autoscaler, and the HelmRelease that deploys it and ignores its minimum."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._world = site.world
        self._minimum_field, self._maximum_field = BOUNDS[site.kind]
        self._maximum = 10
        ignore = {site.kind: [f"/spec/{self._minimum_field}"]}
        self.release = HelmRelease(site.world.cluster, site.world.namespace, ignore=ignore)
        site.tools = {NAME: self.release}

    def add_post_renderers(self) -> None:
        self.release.post_renderers = snippet("postRenderers:")["spec"]["postRenderers"]

    def deploy(self, minimum: int | None = CHART_MINIMUM) -> None:
        """Release a new version of the chart, which has a higher maximum."""
        self._maximum += 1
        self._site.deploy(**{self._minimum_field: minimum, self._maximum_field: self._maximum})
        assert self._read()["spec"][self._maximum_field] == self._maximum

    def set_initial_minimum(self) -> None:
        if self._site.kind == "ScaledObject":
            self._site.run("patch scaledobject", NAME)

    def steer(self, minimum: int = PEAK) -> None:
        """Enforce a policy that needs this minimum, hand over, wait for the Event that the page names, and stop."""
        self._site.write_policies(**({} if minimum == PEAK else {"schedules": [], "minReplicas": minimum}))
        self._site.hand_over([NAME])
        with idle_keda(self._world) as keda, self._world.daemon() as daemon:

            def is_steered(_: object) -> bool:
                keda.reconcile()
                return self.minimum() == minimum and "TrimtabAdopted" in dict(self._world.events(NAME))

            keda.reconcile()
            daemon.tick_until(is_steered)

    def minimum(self) -> int | None:
        return self._read()["spec"].get(self._minimum_field)

    def _read(self) -> Manifest:
        paths = self._world.paths
        collection = paths.scaled_objects if self._site.kind == "ScaledObject" else paths.hpas
        return self._world.api.get(f"{collection}/{NAME}")


@pytest.fixture(params=["HorizontalPodAutoscaler", pytest.param("ScaledObject", marks=pytest.mark.keda)])
def service(request: pytest.FixtureRequest, world: World, helm_program: str) -> Service:
    site = Site(world, helm_program)
    site.kind = request.param
    return Service(site)


@pytest.mark.parametrize("in_chart", [CHART_MINIMUM, None], ids=["chart with a minimum", "chart without one"])
def test_the_post_renderer_keeps_a_raised_minimum_through_upgrades_and_rollbacks(
    service: Service, in_chart: int | None
) -> None:
    service.add_post_renderers()
    service.deploy(in_chart)
    service.set_initial_minimum()
    service.steer()
    service.deploy(in_chart)
    assert service.minimum() == PEAK
    service.release.rollback()
    assert service.minimum() == PEAK
    service.release.correct_drift()
    assert service.minimum() == PEAK


@pytest.mark.parametrize("minimum", [PEAK, CHART_MINIMUM], ids=["raised", "equal to the chart's"])
def test_adding_the_post_renderer_to_a_running_service_keeps_its_minimum(service: Service, minimum: int) -> None:
    service.deploy()
    service.steer(minimum)
    service.add_post_renderers()
    for _ in range(2):
        service.deploy()
        assert service.minimum() == minimum
    service.release.rollback()
    assert service.minimum() == minimum


def test_a_revision_without_the_post_renderer_resets_an_ignored_minimum(service: Service) -> None:
    service.deploy()
    service.steer()
    service.release.correct_drift()
    assert service.minimum() == PEAK
    service.add_post_renderers()
    service.deploy()
    service.release.rollback()
    assert service.minimum() == CHART_MINIMUM

"""Every preset gives the same values on a real Prometheus, however its server is scraped."""

import time

import pytest
from support.eventually import PATIENCE_SECONDS
from support.model_servers import CACHE, HAND_WRITTEN, RECORDED, SERVERS, TOLD
from support.remote_write import sample, write

from trimtab_common.deadline import Deadline
from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.settings import Settings
from trimtab_common.signals import OPTIONAL_SIGNALS, Signal
from trimtab_controller.model.sample import Absent, Fresh
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.prometheus.optional_signals import fresh_optional_signals
from trimtab_controller.observe.prometheus.series_matching import classify_samples

pytestmark = pytest.mark.integration

PAST = 420
EVERY = {"plain": 15, "twice": 15, "sidecar": 15, "minutely": 60}
AGAIN = {
    "twice": [
        {"endpoint": "metrics", "job": "again", "scraped_by": "podmonitor"},
        {"prometheus_replica": "b", "instance": "node-7"},
    ]
}
"""By way of another ServiceMonitor or PodMonitor, and by another Prometheus."""


def cases():
    for (preset, release), (told, *more) in SERVERS.items():
        own, key = more[0], more[1] if len(more) > 1 else "pod"
        yield preset, release, told, own, key


def kubelet(pod, containers):
    """Each container uses 0.8 of 2 cores and 200 of 400 bytes. A leading `-` marks a native sidecar."""
    for container in containers:
        kind = "init_container" if container.startswith("-") else "container"
        where = {"namespace": "models", "pod": pod, "container": container.strip("-")}
        yield "container_cpu_usage_seconds_total", {**where, "service": "kubelet"}, 0.0, 0.8
        yield "container_memory_working_set_bytes", {**where, "service": "kubelet"}, 200, 0.0
        for resource, size in (("cpu", 2), ("memory", 400)):
            yield f"kube_pod_{kind}_resource_limits", {**where, "resource": resource, "service": "ksm"}, size, 0.0


def scraped(told, service, variant):
    """What Prometheus stores of it: with the target's labels, and the server's own renamed where both have one."""
    pod = f"{service}-0"
    target = {
        "namespace": "models",
        "service": service,
        "pod": pod,
        "instance": "10.0.0.1:8000",
        "endpoint": "http",
        "job": service,
    }
    for name, labels, first, rate in [("up", {}, 1, 0.0), *told]:
        if name.startswith("DCGM"):  # told by an exporter of its own
            theirs = {
                "exported_pod": pod,
                "exported_namespace": "models",
                "pod": "dcgm",
                "namespace": "gpu",
                "job": "dcgm",
            }
            yield name, {**labels, **theirs}, first, rate
            continue
        yield name, {**{f"exported_{n}" if n in target else n: v for n, v in labels.items()}, **target}, first, rate
    if variant == "sidecar":
        yield "up", {**target, "instance": "10.0.0.1:15090", "endpoint": "envoy", "container": "istio-proxy"}, 1, 0.0
    yield from kubelet(pod, ["server", "-istio-proxy"] if variant == "sidecar" else ["server"])


def stored(series, every, now):
    """Until some seconds ago, and each copy at other seconds."""
    for late, (name, labels, first, rate) in series:
        times = [now - 0.5 * every - late - every * n for n in range(int(PAST / every))][::-1]
        yield {**labels, "__name__": name}, [sample(first + rate * (at - now + 2 * PAST), at) for at in times], []


@pytest.fixture(scope="module")
def read(backfilled_prometheus, policy):
    """One tick over all servers and all ways to scrape them: samples by preset, release and way."""
    now = time.time()
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver")
    policies = {}
    for number, (preset, release, told, _, key) in enumerate(cases()):
        for variant, every in EVERY.items():
            service = f"s{number}-{variant}"
            series = [(0, one) for one in scraped(told, service, variant)]
            copies = [
                (3 * n, (name, {**labels, **more}, first, rate))
                for n, more in enumerate(AGAIN.get(variant, ()), 1)
                for _, (name, labels, first, rate) in series
            ]
            write(url, stored([*series, *copies], every, now))
            demand = {"scaleTargetRef": {"name": service}, "minReplicas": 1, "demand": {}}
            promised = {s.value: "1s" for s in (Signal.TTFT, Signal.ITL) if s in load_preset(preset).queries}
            policies[preset, release, variant] = policy(
                service,
                selector={"namespace": "models", "service": service},
                key=key,
                signals={"preset": preset},
                slo=promised,
                routing={},
                **({"scaling": demand} if Signal.RATE in load_preset(preset).queries else {}),
            )
    reader = MetricsReader(Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS))
    answer = reader.read(list(policies.values()), now, Deadline.after(PATIENCE_SECONDS))
    reader.close()
    found = {}
    for case, made in policies.items():
        metrics, wants = answer.policies[made.key], answer.signal_queries[made.key]
        names = {name for what, values in metrics.values.items() if what not in metrics.pods for name in values}
        optional = {name: fresh_optional_signals(made, metrics, name, now) for name in names}
        found[case] = classify_samples(wants, metrics, names, now), metrics.problem, optional
        found[*case, "fleet"] = metrics.fleet
    return found


def test_every_preset_has_a_test_case():
    assert {preset for preset, *_ in cases()} == set(preset_names())


@pytest.mark.parametrize("variant", EVERY)
@pytest.mark.parametrize(
    ("preset", "release", "own"),
    [pytest.param(p, r, own, id=f"{p} {r}") for (p, r), (_, own, *_) in HAND_WRITTEN.items()],
)
def test_preset_values_do_not_depend_on_the_scrape_setup(read, preset, release, own, variant):
    instances, problem, _ = read[preset, release, variant]
    assert problem is None
    ((name, found),) = instances.items()
    expected = {signal: {**TOLD, **own}.get(signal) for signal in load_preset(preset).queries.keys() - OPTIONAL_SIGNALS}
    wrong = {}
    for signal, value in expected.items():
        got = found[signal]
        if value is None:
            right = isinstance(got, Absent) and got.reason.startswith("no series")
        else:
            right = isinstance(got, Fresh) and got.value == pytest.approx(value, rel=0.02)
        if not right:
            wrong[signal.value] = (got, value)
    assert not wrong, name


@pytest.mark.parametrize("variant", [variant for variant in EVERY if variant != "plain"])
@pytest.mark.parametrize(("preset", "release"), RECORDED)
def test_recorded_values_do_not_depend_on_the_scrape_setup(read, preset, release, variant):
    def fresh_values(variant):
        instances, problem, _ = read[preset, release, variant]
        assert problem is None
        (samples,) = instances.values()
        return {signal: sample.value for signal, sample in samples.items() if isinstance(sample, Fresh)}

    plain = fresh_values("plain")
    from_kubelet = {Signal.CPU, Signal.MEMORY} & load_preset(preset).queries.keys()
    assert plain.keys() > from_kubelet
    expected = plain | {signal: TOLD[signal] for signal in from_kubelet}
    assert fresh_values(variant) == pytest.approx(expected, rel=0.04)  # a total is up to 30 s older


@pytest.mark.parametrize("variant", EVERY)
@pytest.mark.parametrize(("preset", "release"), [c for c in SERVERS if Signal.FINISHED in load_preset(c[0]).queries])
def test_the_totals_give_the_mean_latency_in_seconds(read, preset, release, variant):
    instances, _, optional = read[preset, release, variant]
    (samples,) = instances.values()
    (totals,) = optional.values()
    has_token_target = Signal.TTFT in load_preset(preset).queries  # in `read`, and an LLM's totals are not queried
    if isinstance(samples[Signal.LATENCY], Fresh) and not has_token_target:
        assert totals[Signal.LATENCY_SUM] / totals[Signal.FINISHED] == pytest.approx(samples[Signal.LATENCY].value)
    else:
        assert Signal.LATENCY_SUM not in totals


@pytest.mark.parametrize(("preset", "release"), SERVERS)
def test_a_fleet_of_one_has_the_quantiles_of_its_server(read, preset, release):
    queries = load_preset(preset).queries
    targets = queries.keys() & {Signal.TTFT, Signal.ITL} or {Signal.LATENCY_QUANTILE}
    histograms = [signal for signal in targets if "histogram_quantile" in queries.get(signal, "")]
    for variant in EVERY:
        (samples,) = read[preset, release, variant][0].values()
        expected = {signal: samples[signal].value for signal in histograms if isinstance(samples[signal], Fresh)}
        assert read[preset, release, variant, "fleet"] == pytest.approx(expected), variant


@pytest.mark.parametrize("variant", EVERY)
@pytest.mark.parametrize(("preset", "release"), [case for case in HAND_WRITTEN if case[0] in {"vllm", "sglang"}])
def test_optional_signals_are_read_where_the_server_has_them(read, preset, release, variant):
    _, problem, optional = read[preset, release, variant]
    (found,) = optional.values()
    assert problem is None
    expected = {Signal.ITL_QUARTILE: 0.0125, **(CACHE if release == "newest" else {})}
    if preset == "vllm" or release == "newest":
        expected[Signal.ENGINES] = 1.0
        expected |= {Signal.REJECTIONS: 0.0, Signal.RESPONSES: 5.0}
    assert found == pytest.approx(expected, rel=0.02)

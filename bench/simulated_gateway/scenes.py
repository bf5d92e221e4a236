"""The fleets and loads. Each load begins abruptly, at gateways that have learned nothing, and shares no prefixes."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lab.sim.engine_profile import EngineProfile

FAST_PREFILL = EngineProfile(
    overhead_seconds=0.001,
    weights_seconds=0.006,
    decode_token_seconds=25e-6,
    prefill_token_seconds=25e-6,
    context_token_seconds=44e-9,
    slots=8192,
    kv_cache_tokens=10**9,
    plans_ahead=True,
)
"""Estimates for an 8B model in BF16 on an H100. Slots and cache are out of reach, so that only compute limits it."""


@dataclass(frozen=True)
class Traffic:
    """Poisson arrivals of one kind of request.

    Args:
        phases: (seconds, requests/s) pairs, played in order.
        delayed_share: the requests that spend `delay_seconds` outside the engine, such as on a download.
        withheld_share: the streams that show nothing until `withheld_part` of the answer has been generated.
        has_tools: whether those requests let the gateway expect that.
        retries: how often a refused request is sent again. It still counts as refused.
    """

    phases: tuple[tuple[float, float], ...]
    input_tokens: tuple[int, int] = (500, 2000)
    output_tokens: tuple[int, int] = (50, 150)
    delayed_share: float = 0.0
    delay_seconds: float = 0.4
    withheld_share: float = 0.0
    withheld_part: float = 1.0
    has_tools: bool = False
    is_streaming: bool = True
    priority: str = "normal"
    tenant: str = ""
    retries: int = 0


@dataclass(frozen=True)
class Scene:
    """A fleet and its load.

    Args:
        traffic: the requests that are measured.
        background: other requests, which are not.
        ranks: the engines behind each server's address.
        warm_up_seconds: the time before the first request that is measured.
        max_refused: the share that may be refused; None for an overload, in which goodput is compared instead.
    """

    traffic: Traffic
    background: Traffic | None = None
    servers: int = 2
    ranks: int = 1
    gateways: int = 1
    profile: EngineProfile = FAST_PREFILL
    ttft_slo_seconds: float = 2.0
    itl_slo_seconds: float | None = 0.1
    warm_up_seconds: float = 0.0
    max_refused: float | None = 0.01

    @property
    def seconds(self) -> float:
        return sum(seconds for seconds, _ in self.traffic.phases)


def steady(rate: float, seconds: float = 40.0, **options: object) -> Traffic:
    """Return a constant load."""
    return Traffic(((seconds, rate),), **options)


def tool_calls(rate: float, seconds: float = 90.0, **options: object) -> Traffic:
    """Return streams whose output is withheld."""
    defaults = {"input_tokens": (2500, 2500), "output_tokens": (200, 600), "withheld_share": 1.0}
    return steady(rate, seconds, **(defaults | options))


def overload(traffic: Traffic, **options: object) -> Scene:
    """Return a scene above the capacity, measured once it has settled."""
    return Scene(traffic, warm_up_seconds=20.0, max_refused=None, **options)


def after_burst(gateways: int = 1, **options: object) -> Scene:
    """Return a tenant near the capacity beside a rare one, measured from 20 s after its burst."""
    traffic = Traffic(((10, 42), (10, 150), (50, 42)), **options)
    return Scene(traffic, steady(0.5, 70, tenant="rare"), gateways=gateways, warm_up_seconds=40)


_VARIED_CALLS = tool_calls(1, 300, output_tokens=(50, 2000), withheld_part=0.8)
_BATCH = steady(60, input_tokens=(2000, 2000), output_tokens=(20, 20), is_streaming=False)
_CHATS = steady(2, input_tokens=(300, 300))
_RARE_TENANT = steady(0.5, tenant="rare")

SCENES = {
    "2 servers": Scene(steady(49)),
    "6 servers": Scene(steady(147, 20), servers=6),
    "16 servers": Scene(steady(392, 10), servers=16),
    "long prompts, short answers": Scene(steady(16, input_tokens=(2000, 2000), output_tokens=(20, 20)), servers=1),
    "downloads": Scene(steady(47, delayed_share=1.0)),
    "downloads for half": Scene(steady(47, delayed_share=0.5, delay_seconds=0.35)),
    "8 ranks": Scene(steady(60, input_tokens=(4000, 4000)), servers=1, ranks=8),
    "3 gateways": Scene(steady(49), gateways=3),
    "3 gateways, downloads": Scene(steady(47, delayed_share=1.0), gateways=3),
    "after a burst": Scene(Traffic(((10, 150), (40, 46))), warm_up_seconds=20),
    "after a burst, downloads": Scene(Traffic(((10, 150), (40, 42)), delayed_share=1.0), warm_up_seconds=20),
    "not streamed": Scene(steady(49, is_streaming=False)),
    "not streamed, long answers": Scene(steady(8, output_tokens=(500, 1500), is_streaming=False)),
    "TTFT target of 0.5 s": Scene(steady(45), ttft_slo_seconds=0.5),
    "TTFT target of 10 s": Scene(steady(49), ttft_slo_seconds=10.0),
    "no ITL target": Scene(steady(49), itl_slo_seconds=None),
    "withheld, 14/s": Scene(tool_calls(14), max_refused=0.1),
    "withheld, 14/s, with tools": Scene(tool_calls(14, has_tools=True), max_refused=0.1),
    "withheld, 3 gateways": Scene(tool_calls(10), gateways=3, max_refused=0.1),
    "withheld, varied lengths": Scene(_VARIED_CALLS, max_refused=0.1),
    "withheld, varied lengths, with tools": Scene(replace(_VARIED_CALLS, has_tools=True), max_refused=0.1),
    "withheld for half": Scene(tool_calls(1, 300, withheld_share=0.5), max_refused=0.1),
    "beside a batch of low priority": Scene(_CHATS, replace(_BATCH, priority="low"), servers=1),
    "beside a batch of the same priority": Scene(_CHATS, _BATCH, servers=1, warm_up_seconds=20, max_refused=None),
    "beside a flooding tenant": Scene(_CHATS, steady(100, tenant="flood"), servers=1, warm_up_seconds=5),
    "the busier of two tenants": Scene(steady(45), _RARE_TENANT),
    "the busier of two tenants, downloads": Scene(steady(45, delayed_share=1.0), _RARE_TENANT),
    "the busier of two tenants, withheld": Scene(tool_calls(10, 40), _RARE_TENANT, max_refused=0.1),
    "the busier of two tenants, not streamed": Scene(steady(45, is_streaming=False), _RARE_TENANT),
    "the busier of two tenants, after a burst": Scene(
        Traffic(((10, 150), (50, 42))), steady(0.5, 60, tenant="rare"), warm_up_seconds=30
    ),
    "two tenants, a later burst, retries": after_burst(retries=2),
    "two tenants, a later burst, downloads": after_burst(delayed_share=1.0),
    "two tenants, a later burst, not streamed": after_burst(is_streaming=False),
    "two tenants, a later burst, 3 gateways": after_burst(gateways=3),
    "two tenants, long prompts, 3 gateways": Scene(
        steady(6, 200, input_tokens=(6000, 10_000)), steady(0.5, 200, tenant="rare"), gateways=3
    ),
    "half not streamed": Scene(steady(24), steady(24, is_streaming=False)),
    "overload, 1.5 times": overload(steady(75)),
    "overload, 3 times": overload(steady(150)),
    "overload, 3 gateways": overload(steady(75), gateways=3),
    "overload, with tools": overload(steady(75, has_tools=True)),
    "overload, downloads": overload(steady(75, delayed_share=1.0)),
    "overload, 8 ranks": overload(steady(100, input_tokens=(4000, 4000)), servers=1, ranks=8),
}

_CHANGING_RATES = (10, 45, 100, 20, 48, 5, 150, 40, 30, 47) * 6
HOUR = Scene(Traffic((*((60, rate) for rate in _CHANGING_RATES), (60, 46))), warm_up_seconds=3600)
"""A minute below capacity after an hour of changing load. It takes too long to be among the default scenes."""

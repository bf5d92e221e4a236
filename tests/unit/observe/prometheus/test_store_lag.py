"""The lag that is measured from the newest samples, over many ticks."""

from itertools import pairwise

import pytest

from trimtab_controller.observe.prometheus.store_lag import MAX_LAG_SECONDS, StoreLag, measure_store_lag

TICKS = range(1000, 4000, 15)


def lags(delivered_until, *, scrape=15, servers=4):
    """Return each tick's lag. `delivered_until(now, server)` is the time up to which its scrapes are stored."""
    lag = StoreLag()
    result = []
    for now in TICKS:
        newest = {}
        for server in range(servers):
            until = delivered_until(now, server)
            newest[str(server)] = until - (until - server * scrape / servers) % scrape
        lag = measure_store_lag(lag, newest, now, scrape_seconds=scrape, fresh_for_seconds=max(60, 2.5 * scrape))
        result.append(lag.seconds)
    return result


@pytest.mark.parametrize("scrape", [15, 30, 60])
@pytest.mark.parametrize("delay", [20, 40, 150])
def test_a_steady_delay_gives_a_steady_lag_also_above_fresh_for(scrape, delay):
    (lag,) = set(lags(lambda now, _: now - delay, scrape=scrape)[40:])
    assert delay - 15 <= lag <= delay


@pytest.mark.parametrize("offset", [0, 15], ids=["together", "each-server-apart"])
def test_a_flush_every_minute_gives_a_steady_lag_that_covers_it(offset):
    (lag,) = set(lags(lambda now, server: now - (now + offset * server) % 60)[40:])
    assert 45 <= lag <= 60


NO_LAG = {
    "prompt": lambda now, _: now,
    "stopped": lambda now, _: min(now, 2000),
    "stopped-before-the-first-look": lambda *_: 900,
    "one-outage": lambda now, _: 2000 if 2000 < now < 2200 else now,
    "dead-server": lambda now, server: now if server else min(now, 970),
    "slow-server": lambda now, server: now if server else now - 14,
}


@pytest.mark.parametrize("delivered_until", NO_LAG.values(), ids=NO_LAG)
@pytest.mark.parametrize("servers", [2, 8])
def test_a_stopped_store_or_a_single_server_is_no_lag(delivered_until, servers):
    assert set(lags(delivered_until, servers=servers)) == {0.0}


def test_a_few_servers_far_behind_the_others_are_no_lag():
    assert set(lags(lambda now, server: now if server > 1 else now - 40, servers=8)) == {0.0}


def test_a_late_store_that_stops_keeps_its_lag():
    assert set(lags(lambda now, _: min(now - 30, 2000))) == {30.0}


def test_the_time_that_is_read_advances_evenly_while_the_lag_comes_and_goes():
    measured = lags(lambda now, _: max(now - 60, 1200) if 1200 < now < 2000 else now)
    assert (max(measured), measured[-1]) == (60.0, 0.0)
    read_at = [now - lag for now, lag in zip(TICKS, measured, strict=True)]
    assert all(after >= before for before, after in pairwise(read_at))
    assert all(after - before <= 65 for before, after in pairwise(read_at[::4]))


def test_the_lag_is_bounded():
    assert max(lags(lambda now, _: now - 280)) == MAX_LAG_SECONDS

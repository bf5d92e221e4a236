"""Untrusted metric labels cannot redirect clients or inject terminal escape sequences."""

import json

import pytest
from support.teams import policy, write

pytestmark = pytest.mark.integration

FOREIGN = (
    "evil.example:80",
    "169.254.169.254:80",
    "a@evil.example:80",
    "evil.example/path?x=",
    "evil\x1b[31m:80",
    'a"b\nc:80',
)


def with_instances(answer, *more):
    """An honest Prometheus, but that one more series stands beside each team's own for each of these instances."""

    def say(query):
        said = answer(query)
        known = said["data"]["result"]
        if known:
            service, (at, value) = known[0]["metric"]["service"], known[0]["value"]
            known += [{"metric": {"service": service, "instance": name}, "value": [at, value]} for name in more]
        return said

    return say


def endpoints(house):
    """Where the clients of the team are sent."""
    document = json.loads(house.look.get("trimtab:{models/one}:ranking") or '{"endpoints": []}')
    return {row["endpoint"].removeprefix("http://") for row in document["endpoints"]}


@pytest.mark.parametrize(
    ("allow", "more"),
    [
        pytest.param([], {"evil.example:80"}, id="any-host"),
        pytest.param(["10.0.0.0/8"], set(), id="a-network"),
        pytest.param(["10.0.0.2", "example"], {"evil.example:80"}, id="an-address-and-a-name"),
    ],
)
def test_only_hosts_that_the_policy_allows_are_published(house, tmp_path, allow, more):
    house.settings["journal"] = tmp_path / "journal"
    house.prometheus.say = with_instances(house.prometheus.answer, *FOREIGN)
    instances = {**policy("one")["spec"]["instances"], "allow": allow}
    write(house.policies, one=policy("one", instances=instances))
    house.start_controller()
    house.assert_each_tick_publishes("one")
    own = {"10.0.0.2:80"} if "10.0.0.2" in allow else {f"10.0.0.{n}:80" for n in range(1, 4)}
    assert endpoints(house) == own | more
    for command in ("plan", "status", "explain one"):
        done = house.command(*command.split())
        assert "models/one" in done.stdout
        assert "\x1b" not in done.stdout + done.stderr

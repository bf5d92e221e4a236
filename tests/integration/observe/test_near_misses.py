"""Caching and back-off of the queries that look for series which a selector nearly matches."""

from urllib.parse import parse_qs, urlsplit

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_controller.observe.metrics_reader import MetricsReader

pytestmark = pytest.mark.integration

AT = 1_790_000_000.0
HINT = 'there are some with service="chat" or service="other"'


def services(*names):
    result = [{"metric": {"service": name}, "value": [AT, "1"]} for name in names]
    return lambda handler: handler.reply({"status": "success", "data": {"resultType": "vector", "result": result}})


def refusal(handler):
    handler.reply({"status": "error", "errorType": "execution", "error": "too many samples"}, 422)


@pytest.fixture
def hints(serve, policy):
    """Run 15 s ticks; return their findings and the ticks that queried. The last response is repeated."""

    def run(ticks, *answers):
        asked, said = [], []

        def answer(handler):
            if parse_qs(urlsplit(handler.path).query).get("query") != ["group by (service) (up{})"]:
                return services()(handler)
            asked.append(len(said))
            return answers[min(len(asked), len(answers)) - 1](handler)

        made, reader = (
            policy(selector={"service": "chta"}),
            MetricsReader(Settings(prometheus_url=serve(answer).url, prometheus_timeout_seconds=PATIENCE_SECONDS)),
        )
        for tick in range(ticks):
            read = reader.read([made], AT + 15.0 * tick, Deadline.after(PATIENCE_SECONDS))
            said.append(read.policies[made.key].selector_hint)
        reader.close()
        return said, asked

    return run


def test_near_miss_result_is_cached_for_five_minutes(hints):
    assert hints(21, services("other", "chat")) == ([HINT] * 21, [0, 20])


@pytest.mark.parametrize("first", [services(), refusal], ids=["nothing is scraped yet", "the query fails"])
def test_transient_failure_does_not_suppress_the_hint(hints, first):
    assert hints(4, first, services("other", "chat")) == (["", HINT, HINT, HINT], [0, 1])


def test_empty_result_doubles_the_backoff_up_to_five_minutes(hints):
    assert hints(73, services()) == ([""] * 73, [0, 1, 2, 4, 8, 16, 32, 52, 72])

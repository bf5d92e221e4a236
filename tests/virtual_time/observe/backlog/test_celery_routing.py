"""A Celery queue's tasks count with any priority, separator and routing key, and no other queue's do."""

import pytest
from support.backlog_reading import SEPARATOR, START, bind, celery_task, prefetch

WITHOUT_BINDINGS = "(%R~images* %R~unacked +llen +lindex +eval_ro +hlen +hscan)"
TOPIC = {"exchange": "tasks", "key": "image.#", "pattern": r"^image\..*?$"}


def push_each_priority(broker, separator, prefix=""):
    broker.lpush(f"{prefix}images", celery_task(queue="images"))
    for priority in range(1, 10):
        broker.lpush(f"{prefix}images{separator}{priority}", celery_task(queue="images", priority=priority))


@pytest.mark.parametrize("separator", [SEPARATOR, ":", "::", "|", "_"], ids=["default", ":", "::", "|", "_"])
@pytest.mark.parametrize(
    "binding",
    [
        pytest.param({}, id="own exchange"),
        pytest.param({"exchange": "celery", "key": "celery"}, id="default exchange"),
        pytest.param(TOPIC | {"exchange": "images"}, id="topic"),
    ],
)
def test_ten_priorities_count_with_the_separator_of_the_binding(broker, follow, separator, binding):
    bind(broker, "images", separator=separator, prefix="shop:", **binding)
    push_each_priority(broker, separator, "shop:")
    assert follow(celery="images", prefix="shop:").view().listed == 10


@pytest.mark.parametrize("separator", [SEPARATOR, ":"], ids=["default", ":"])
@pytest.mark.parametrize("is_refused", [False, True], ids=["undeclared", "refused"])
def test_the_usual_separators_count_without_a_binding(broker, follow, user_url, separator, is_refused):
    push_each_priority(broker, separator)
    access = {"redis_url": user_url(WITHOUT_BINDINGS)} if is_refused else {}
    ticks = follow(celery="images", **access)
    assert ticks.reader.with_waiting_jobs([ticks.policy]) == {ticks.policy.key}
    assert ticks.view().listed == 10


def test_a_binding_that_appears_later_is_followed(broker, follow):
    ticks = follow(celery="images")
    ticks.view()
    bind(broker, "images", separator="|")
    push_each_priority(broker, "|")
    assert ticks.view().listed == 10


def test_the_reads_between_ticks_reuse_the_bindings(broker, follow):
    ticks = follow(celery="celery")
    for _ in range(3):
        ticks.read(after=2)
    assert broker.info("commandstats")["cmdstat_smembers"]["calls"] == 1


@pytest.mark.parametrize(
    "item",
    [
        pytest.param(celery_task(queue="images:1", priority=1), id="another queue's task"),
        pytest.param(celery_task(queue="routed"), id="a task without a priority"),
        pytest.param('{"priority": 1}', id="no task of Celery"),
    ],
)
def test_another_list_that_looks_like_a_priority_does_not_count(broker, follow, item):
    broker.lpush("images:1", item)
    assert follow(celery="images").view().listed == 0


def test_a_declared_separator_excludes_the_others(broker, follow):
    bind(broker, "images")
    broker.lpush("images:1", celery_task(queue="images", priority=1))
    assert follow(celery="images").view().listed == 0


def test_a_list_that_is_named_and_also_a_priority_counts_once(broker, follow):
    bind(broker, "images", separator=":")
    broker.lpush("images:1", celery_task())
    assert follow(celery=["images", "images:1"]).view().listed == 1


@pytest.mark.parametrize("key", ["images:1", f"images{SEPARATOR}1", "_kombu.binding.images"])
def test_a_key_of_another_type_beside_the_queue_is_ignored(broker, follow, key):
    broker.set(key, "text")
    queue = follow(celery="images").read()
    assert (queue.problem, queue.warnings, queue.backlog.max_wait_seconds) == (None, {}, 0.0)


@pytest.mark.parametrize(
    ("binding", "routing_key", "is_own"),
    [
        pytest.param({"exchange": "tasks", "key": "resize"}, "resize", True, id="direct"),
        pytest.param({"exchange": "tasks", "key": "größe"}, "größe", True, id="beyond ASCII"),
        pytest.param({"exchange": "tasks", "key": "image.#"}, "image.resize", False, id="direct has no wildcards"),
        pytest.param({"exchange": "tasks", "key": "resize"}, "images", False, id="the name, bound elsewhere"),
        pytest.param(TOPIC, "image.resize.large", True, id="topic"),
        pytest.param(TOPIC | {"separator": ":"}, "image.resize", True, id="topic with a separator"),
        pytest.param(TOPIC, "feed.import", False, id="another topic"),
        pytest.param(TOPIC | {"key": "image.*"}, "image.resize", True, id="one word"),
        pytest.param(TOPIC | {"key": "image.*"}, "image.resize.large", False, id="more than one word"),
        pytest.param({}, "images", True, id="the name, on an exchange without bindings"),
        pytest.param({}, "resize", False, id="another key, on an exchange without bindings"),
    ],
)
@pytest.mark.parametrize("text", [True, False], ids=["text", "bytes"])
def test_a_prefetched_task_counts_if_its_exchange_routes_it_to_the_queue(
    broker, follow, binding, routing_key, is_own, text
):
    bind(broker, "images", **binding)
    prefetch(broker, celery_task(), celery_task(START + 600), exchange="tasks", queue=routing_key)
    view = follow(celery="images", text=text).view()
    assert (view.prefetched, view.scheduled) == (is_own, is_own)


def test_the_bindings_of_a_queue_whose_name_only_ends_alike_do_not_count(broker, follow):
    bind(broker, "large:images", exchange="tasks", key="resize", separator=":")
    prefetch(broker, celery_task(), exchange="tasks", queue="resize")
    assert follow(celery="images").view().prefetched == 0


def test_without_access_to_the_bindings_only_the_queue_s_own_name_counts(broker, follow, user_url):
    bind(broker, "images", **TOPIC)
    ticks = follow(celery="images", redis_url=user_url(WITHOUT_BINDINGS))
    ticks.view()
    prefetch(broker, celery_task(), exchange="tasks", queue="images")
    view = ticks.view()
    assert (view.prefetched, view.max_wait_seconds) == (1, 15.0)
    prefetch(broker, celery_task(), exchange="tasks", queue="image.resize")
    view = ticks.view()
    assert (view.prefetched, view.max_wait_seconds) == (1, None)


def test_malformed_entries_and_bindings_are_ignored(broker, follow):
    broker.sadd("_kombu.binding.tasks", "", "images")
    bind(broker, "images", exchange="tasks", key="resize", pattern=f"^{'.' * 1000}$")
    broker.hset("unacked", mapping={"a": "", "b": '[{}, "tasks", "\\x"]', "c": '[{}, "tasks", "resize"]'})
    assert follow(celery="images").view().prefetched == 0

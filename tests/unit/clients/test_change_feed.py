"""A feed keeps running, and says why, when its watch or its callback fails."""

import structlog
from support.fake_kube import StubKube

from trimtab_common.errors import Denied
from trimtab_common.kubernetes.list_watch import MIN_WATCH_SECONDS
from trimtab_common.kubernetes.watch import WatchEvent
from trimtab_controller.clients.change_feed import REFUSED_RETRY_SECONDS, RETRY_SECONDS, ChangeFeed
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector
from trimtab_controller.observe.kubernetes.pod_watch import PodWatch

EXPIRED = ()
"""A watch whose resource version is too old."""


class ScriptedKube(StubKube):
    """Each watch gives the next list of events, or raises the next error. After the last, there are no changes."""

    def __init__(self, *watches, listed=()):
        page = {"items": [{"name": name} for name in listed], "metadata": {"resourceVersion": "7"}}
        super().__init__(default=lambda _path: page)
        self._watches = iter(watches)
        self.version = 0
        self.watched_from = []

    def watch(self, _path):
        return self

    def events(self, on_open):
        self.watched_from.append(self.version)
        outcome = next(self._watches, [])
        if isinstance(outcome, Exception):
            raise outcome
        if on_open:
            on_open()
        if outcome is EXPIRED:
            self.version = 0
        return outcome

    def stop(self):
        pass


def follow(clock, kube, seconds, **options):
    """Run a feed whose callback needs a name, and return the names that it got and the log lines."""
    names = []
    capture = structlog.testing.LogCapture()
    log = structlog.wrap_logger(None, processors=[capture], wrapper_class=structlog.make_filtering_bound_logger(0))
    feed = ChangeFeed(
        kube,
        "v1",
        "pods",
        "models",
        callback=lambda event: names.append(event.object["name"]),
        consequence="changes are late",
        log=log,
        clock=clock,
        **options,
    )
    clock.advance(seconds)
    feed.stop()
    clock.settle()
    return names, capture.entries


def test_an_unexpected_exception_is_logged_once_and_the_feed_goes_on(clock):
    kube = ScriptedKube(ZeroDivisionError(), ZeroDivisionError(), [WatchEvent({"name": "a"})])
    names, lines = follow(clock, kube, 2 * RETRY_SECONDS + 1)
    assert (names, [line["event"] for line in lines]) == (["a"], ["bug"])


def test_an_object_that_breaks_the_callback_does_not_hide_the_next(clock):
    names, lines = follow(clock, ScriptedKube([WatchEvent({}), WatchEvent({"name": "a"})]), 1)
    assert (names, [line["event"] for line in lines]) == (["a"], ["bug"])


def test_a_refused_watch_is_logged_once_with_the_missing_verb_and_is_retried(clock):
    refused = Denied("Kubernetes", "403")
    kube = ScriptedKube(refused, refused, [WatchEvent({"name": "a"})])
    names, (warning, recovery) = follow(clock, kube, 2 * REFUSED_RETRY_SECONDS + 1)
    assert warning["message"] == "403; changes are late; add the verb watch on pods to Trimtab's Role"
    assert (names, recovery["event"]) == (["a"], "watching again")


def test_watches_continue_from_the_list_which_is_repeated_only_when_its_version_has_expired(clock):
    kube = ScriptedKube([WatchEvent({"name": "b"})], [], EXPIRED, listed=["a"])
    names, lines = follow(clock, kube, 3.5 * MIN_WATCH_SECONDS)
    assert (names, kube.watched_from, lines) == (["a", "b", "a"], [7, 7, 7, 7], [])


def test_a_collection_that_may_not_be_watched_is_polled(clock):
    kube = ScriptedKube(Denied("Kubernetes", "403"), listed=["a"])
    names, (warning,) = follow(clock, kube, 7, poll_seconds=lambda: 2.0)
    assert (names, len(kube.watched_from)) == (["a"] * 4, 1)
    assert "polling every 2 s instead" in warning["message"]


def test_similar_selectors_share_one_list_and_one_watch_that_leave_out_other_pods(clock):
    kube = ScriptedKube()
    watch = PodWatch(kube, lambda: None, structlog.get_logger(), clock)
    watch.follow({"models": {PodSelector("app=a"), PodSelector("app=b")}})
    clock.advance(0.5 * MIN_WATCH_SECONDS)
    watch.follow({})
    clock.settle()
    assert [query["labelSelector"] for _, query in kube.asked] == ["app in (a,b)"]
    assert kube.selectors == {"labelSelector": "app in (a,b)"}

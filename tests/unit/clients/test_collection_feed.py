"""A feed keeps running, and says why, when its watch or its callback fails."""

import structlog

from trimtab_common.errors import Denied
from trimtab_common.kubernetes.collection_feed import REFUSED_RETRY_SECONDS, RETRY_SECONDS, CollectionFeed
from trimtab_common.kubernetes.watch import WatchEvent


class ScriptedKube:
    """Each watch gives the next list of events, or raises the next error. It cannot be polled."""

    def __init__(self, *watches):
        self._watches = iter(watches)

    def watch(self, _path):
        return self

    def events(self, **_):
        outcome = next(self._watches, [])
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def stop(self):
        pass


def follow(clock, kube, seconds):
    """Run a feed whose callback needs a name, and return the names that it got and the log lines."""
    names = []
    capture = structlog.testing.LogCapture()
    log = structlog.wrap_logger(None, processors=[capture], wrapper_class=structlog.make_filtering_bound_logger(0))
    feed = CollectionFeed(
        kube,
        "v1",
        "pods",
        "models",
        on_object=lambda pod: names.append(pod["name"]),
        consequence="changes are late",
        log=log,
        clock=clock,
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

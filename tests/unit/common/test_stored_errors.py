"""A stored error does not keep the response that was being read."""

import weakref

import pytest

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Rejected, Unreachable, as_dependency_error
from trimtab_controller.model.snapshot import Unknown
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector
from trimtab_controller.observe.kubernetes.tick_reader import TickReader


class Buffer:
    pass


class FailingApi:
    """Fails while a frame of the error's cause holds a buffer."""

    def __init__(self, error_type):
        self._error_type = error_type

    def get(self, *_, **__):
        try:
            self._read()
        except OSError as error:
            raise self._error_type("Kubernetes", "cut off") from error

    def _read(self):
        body = Buffer()
        self.buffer = weakref.ref(body)
        raise ConnectionResetError


@pytest.mark.parametrize("error_type", [Rejected, Unreachable])
def test_a_ticks_cached_failure_frees_its_buffer(error_type, clock):
    api = FailingApi(error_type)
    calls = TickReader(api, Deadline.after(5, clock))
    assert calls.pods("models", PodSelector("app=a")) == Unknown("Kubernetes: cut off")
    assert api.buffer() is None


def test_a_bug_that_is_wrapped_frees_its_buffer():
    api = FailingApi(ValueError)
    with pytest.raises(ValueError, match="cut off") as caught:
        api.get()
    as_dependency_error("Kubernetes", caught.value)
    assert api.buffer() is None

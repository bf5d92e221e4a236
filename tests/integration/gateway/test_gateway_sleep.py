"""The gateway holds requests of any kind for a service that is scaled to zero until a server is ready."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import requests
from integration.balancer.balancer_lab import eventually
from support.eventually import PATIENCE_SECONDS

pytestmark = pytest.mark.integration


@pytest.fixture
def sleeping(stage):
    stage.publish(asleep=True, wake_seconds=30.0)
    eventually(lambda: stage.picker_reply().HasField("override_message_timeout"))
    return stage


def ask(stage, path="/ok", **options):
    return requests.post(stage.url + path, timeout=PATIENCE_SECONDS, **options)


def test_requests_wait_and_each_reaches_the_first_server_once(sleeping):
    bodies = {b"%d" % n for n in range(40)}
    with ThreadPoolExecutor(40) as pool:
        answers = [pool.submit(ask, sleeping, data=body) for body in bodies]
        assert not wait(answers, timeout=0.5).done
        eventually(lambda: sleeping.redis.client.get(sleeping.redis.keys.wanted))
        sleeping.publish(1.0)
        assert {answer.result().status_code for answer in answers} == {200}
    seen = [body for *_, body in sleeping.models[0].seen]
    assert (set(seen), len(seen)) == (bodies, 40)
    eventually(lambda: sleeping.in_flight() == {})


def test_streaming_and_large_requests_are_held_during_a_cold_start(sleeping):
    with ThreadPoolExecutor(2) as pool:
        large = pool.submit(ask, sleeping, data=bytes(5_000_000))
        stream = pool.submit(ask, sleeping, "/stream", stream=True)
        assert not wait([large, stream], timeout=0.5).done
        sleeping.publish(1.0)
        chunks = stream.result().iter_content(None)
        assert next(chunks) == b"hello"
        sleeping.models[0].go_on.set()
        assert b"".join(chunks) == b"world"
        assert large.result().status_code == 200
    assert bytes(5_000_000) in [body for *_, body in sleeping.models[0].seen]


def test_held_requests_survive_the_death_of_the_picker_or_redis(sleeping):
    with ThreadPoolExecutor(10) as pool:
        answers = [pool.submit(ask, sleeping, data=b"%d" % n) for n in range(10)]
        assert not wait(answers, timeout=0.5).done
        sleeping.gateway.picker.kill()
        sleeping.gateway.start_picker()
        answers += [pool.submit(ask, sleeping, data=b"later")]
        sleeping.redis.stop()
        sleeping.redis.start()
        assert not wait(answers, timeout=0.5).done
        eventually(lambda: sleeping.redis.client.get(sleeping.redis.keys.wanted))  # said again
        sleeping.publish(1.0)
        assert {answer.result().status_code for answer in answers} == {200}
    assert len(sleeping.models[0].seen) == 11

"""The gateway measures each server's first tokens and responses through a real Envoy."""

from concurrent.futures import ThreadPoolExecutor

from integration.gateway.model_fleet import NAMESPACE, Fleet, post
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Admission


def test_ttft_is_recorded_at_the_first_token_and_latency_at_the_end(tmp_path):
    with ThreadPoolExecutor(1) as pool, Fleet(tmp_path) as fleet:
        fleet.gate.clear()
        server = fleet.server("a", ["m"])
        fleet.publish("web", [server], admission=Admission(max_wait_seconds=PATIENCE_SECONDS), llm=True)
        gateway = fleet.gateway(f"{NAMESPACE}/web")
        reply = pool.submit(post, gateway, model="m", input="hello", stream=True)
        eventually(lambda: fleet.arrivals)
        assert fleet.metric(gateway, "server_in_flight_requests") == 1
        assert fleet.metric(gateway, "server_ttft_seconds_count") == 0
        server.first_tokens.release()
        eventually(lambda: fleet.metric(gateway, "server_ttft_seconds_count") == 1)
        assert fleet.metric(gateway, "server_latency_seconds_count") == 0
        fleet.gate.set()
        assert reply.result().ok
        eventually(lambda: fleet.metric(gateway, "server_latency_seconds_count") == 1)

"""Trusted proxies, closed WebSockets, and Ollama's check of the Host."""

from dataclasses import replace

import pytest
import yaml
from support.gateway_pools import Pools, answer

from lab.gateway import CONFIG
from trimtab_gateway.envoy.access_log import AccessLogStream
from trimtab_gateway.envoy.protos import StreamAccessLogsMessage
from trimtab_gateway.envoy.replies import REQUEST_ID
from trimtab_gateway.envoy_config.feature import Features
from trimtab_gateway.envoy_config.trusted_proxies import TrustedProxies
from trimtab_gateway.pool.models import parse_cards


def test_both_http_versions_append_the_peer_to_forwarded_for(tmp_path):
    for manager in Features().apply(yaml.safe_load(CONFIG.read_text()), tmp_path).connection_managers:
        assert [each["name"] for each in manager["early_header_mutation_extensions"]] == ["x-forwarded-for"]


@pytest.mark.parametrize("text", ["", "ingress", "10.0.0.0/33", "10.0.0.1:80", "*", "2"])
def test_an_invalid_proxy_is_refused(text):
    with pytest.raises(ValueError, match="--trusted-proxies"):
        TrustedProxies(text)


@pytest.mark.parametrize("text", [",10.0.0.0/8,::1", "10.1.2.3/8 [::1]", '["10.0.0.0/255.0.0.0", "::1/128"]'])
def test_proxies_are_accepted_as_people_list_them(text, tmp_path):
    config = Features([TrustedProxies(text)]).apply(yaml.safe_load(CONFIG.read_text()), tmp_path)
    for manager in config.connection_managers:
        ranges = manager["original_ip_detection_extensions"][0]["typed_config"]["xff_trusted_cidrs"]["cidrs"]
        assert [tuple(each.values()) for each in ranges] == [("10.0.0.0", 8), ("::1", 128)]


@pytest.mark.parametrize(("status", "failures"), [(101, 0), (200, 1)], ids=["WebSocket", "response"])
def test_a_closed_connection_is_a_failure_unless_it_was_upgraded(clock, status, failures):
    pools = Pools(clock)
    (server,) = pools.add("llm", [1]).pool.health.serving()
    assignment = pools.route()
    assignment.on_response(status, assignment.address, 1)
    batch = StreamAccessLogsMessage()
    entry = batch.http_logs.log_entry.add().common_properties
    entry.response_flags.upstream_connection_termination = True
    fields = entry.metadata.filter_metadata.add(key="envoy.lb").value.fields
    fields.add(key=REQUEST_ID).value.string_value = assignment.id
    AccessLogStream(pools.directory).on_request(batch.SerializeToString())
    assignment.finish()
    assert server.stats.failures == failures


@pytest.mark.parametrize(
    ("owner", "status", "rewrites_host", "warnings"),
    [("library", 403, False, 1), ("library", 404, False, 0), ("library", 403, True, 0), ("vllm", 403, False, 0)],
    ids=["Ollama", "another status", "remedy in use", "another server"],
)
def test_the_remedy_for_ollamas_403_is_logged_once(clock, caplog, owner, status, rewrites_host, warnings):
    pools = Pools(clock)
    pool = pools.add("llm", [1]).pool
    (server,) = pool.health.serving()
    pool.models.record(server.endpoint, parse_cards([{"id": "m", "owned_by": owner}]))
    server.upstream = replace(server.upstream, rewrites_host=rewrites_host)
    for _ in range(2):
        answer(pools.route(), status)
    assert caplog.text.count("--host-header=server") == warnings

"""The listener through which combined calls leave."""

import json

from trimtab_gateway.commands.gateway.picker import read_envoy_config
from trimtab_gateway.envoy_config.call_listener import add_call_listener
from trimtab_gateway.envoy_config.config import EnvoyConfig, named


def test_calls_use_the_servers_cluster_through_a_private_socket_without_retries_or_substitutes(tmp_path):
    config = EnvoyConfig(read_envoy_config(), tmp_path)
    socket = add_call_listener(config)
    assert socket.parent.stat().st_mode & 0o777 == 0o700
    path = config.root["dynamic_resources"]["lds_config"]["path_config_source"]["path"]
    (listener,) = json.loads((tmp_path / path).read_text())["resources"]
    assert listener["address"]["pipe"]["path"] == str(socket)
    manager = listener["filter_chains"][0]["filters"][0]["typed_config"]
    action = manager["route_config"]["virtual_hosts"][0]["routes"][0]["route"]
    assert (action["cluster"], action.get("retry_policy")) == ("servers", None)
    selector = {"keys": list(action["metadata_match"]["filter_metadata"]["envoy.lb"]), "fallback_policy": "NO_FALLBACK"}
    assert json.dumps(selector) in json.dumps(named(config.clusters, "servers"))

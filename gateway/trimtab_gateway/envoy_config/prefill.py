"""Lets Envoy call prefill servers. Unlike the picker, it has the request's body and the client's API key."""

from copy import deepcopy

from trimtab_gateway.envoy.eds import PREFILL_SCRIPT
from trimtab_gateway.envoy_config.config import EXT_PROC, ROUTER, EnvoyConfig, lua_filter, named
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.services.directory import PREFILL_POOL
from trimtab_gateway.stages.prefill import PLAN


class RemotePrefill(Feature):
    """Adds `prefill.lua`, and a cluster that reaches the prefill servers as `servers` reaches the others."""

    def edit(self, config: EnvoyConfig) -> None:
        """Add the cluster, the filter and its metadata namespace."""
        config.root["node"].setdefault("metadata", {})[PREFILL_SCRIPT] = "1"
        cluster = {**deepcopy(named(config.clusters, "servers")), "name": PREFILL_POOL}
        policy = cluster["load_balancing_policy"]["policies"][0]["typed_extension_config"]["typed_config"]
        policy["override_host_sources"] = [{"header": "x-trimtab-prefill"}]
        policy.pop("selected_host_key", None)
        config.clusters.append(cluster)
        config.add_http_filter(lua_filter("prefill.lua"), before=ROUTER)
        for manager in config.connection_managers:
            ext_proc = named(manager["http_filters"], EXT_PROC)["typed_config"]
            ext_proc["metadata_options"]["receiving_namespaces"]["untyped"].append(PLAN)

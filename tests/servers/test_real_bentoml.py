"""Real BentoML, called by its own client."""

import pytest
from support.python_servers import REPLICAS, run_clients
from support.replicated import SETUPS, client_urls, key_of

SERVER = "bentoml"


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("flow", ["bentoml_predict", "bentoml_task"])
def test_all_flows_succeed_and_every_replica_works(replicas, flow, setup, tmp_path):
    with client_urls(setup, replicas, tmp_path) as urls:
        assert run_clients(SERVER, flow, urls, tmp_path, key_of(setup)) == set(REPLICAS)

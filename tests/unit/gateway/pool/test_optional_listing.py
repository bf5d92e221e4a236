"""A server may lack its profile's list of models."""

import asyncio

import pytest

from lab.mocks.mock_server import MockServer, Reply
from trimtab_gateway.pool.model_client import ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.catalog import shipped_profiles


@pytest.mark.parametrize(("status", "error"), [(404, NoModelList), (501, NoModelList), (500, ModelListError)])
def test_only_a_missing_route_means_that_there_is_no_list(status, error):
    with MockServer(lambda _: Reply(status=status)) as server, pytest.raises(error):
        asyncio.run(ModelClient().read_listing(Upstream(server.address), shipped_profiles()["kserve"].listing))

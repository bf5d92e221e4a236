"""Three replicas of the server that a module names in `SERVER`, shared by its tests."""

import pytest
from support.python_servers import ENVIRONMENTS, start_replicas


@pytest.fixture(scope="module")
def replicas(request, tmp_path_factory):
    if not ENVIRONMENTS.is_dir():
        pytest.skip("the Python model servers are not installed; run `make test-servers`")
    with start_replicas(request.module.SERVER, tmp_path_factory.mktemp("replicas")) as started:
        yield [replica.url for replica in started]

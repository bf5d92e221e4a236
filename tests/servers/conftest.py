"""Three replicas of the server that a module names in `SERVER`, shared by its tests."""

import pytest
from support.python_servers import ENVIRONMENTS, start_replicas


@pytest.fixture(scope="module")
def replicas_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("replicas")


@pytest.fixture(scope="module")
def replicas(request, replicas_folder):
    if not ENVIRONMENTS.is_dir():
        pytest.skip("the Python model servers are not installed; run `make test-servers`")
    with start_replicas(request.module.SERVER, replicas_folder) as started:
        yield [replica.url for replica in started]

"""The Lua filter reports first tokens by the picker's rule. Its scanner runs in a real Envoy, one chunk at a time."""

import json

import pytest
import requests
import yaml
from support.eventually import PATIENCE_SECONDS
from support.token_events import EARLY, LONG_EARLY, TOKENS, split

from lab.gateway import CONFIG, start_plain_envoy, write_servers
from lab.ports import free_port

HARNESS = """
function envoy_on_request(request)
  local body, scan, results = request:body(), token_scanner(), ''
  for chunk in body:getBytes(0, body:length()):gmatch('[^|]+') do results = results .. (scan(chunk) and 1 or 0) end
  request:respond({ [':status'] = '200' }, results)
end
"""


@pytest.fixture(scope="module")
def scan(tmp_path_factory):
    """Return a function that gives the shipped scanner's result for each of some chunks."""

    def manager_of(config):
        return config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]

    def add_harness(config):
        shipped = manager_of(yaml.safe_load(CONFIG.read_text()))["http_filters"]
        (lua,) = [entry for entry in shipped if "token_scanner" in json.dumps(entry)]
        lua["typed_config"]["default_source_code"]["inline_string"] += HARNESS
        manager_of(config)["http_filters"].insert(0, lua)

    folder, port = tmp_path_factory.mktemp("lua"), free_port()
    write_servers(folder / "servers.json", [])
    with start_plain_envoy(folder, port=port, servers=folder / "servers.json", change=add_harness):
        yield lambda chunks: requests.post(f"http://127.0.0.1:{port}", b"|".join(chunks), timeout=PATIENCE_SECONDS).text


@pytest.mark.parametrize("size", [1, 7, 100_000])
@pytest.mark.parametrize("token", TOKENS)
def test_only_an_event_after_the_prefill_is_reported_wherever_it_is_split(scan, token, size):
    chunks = split(EARLY, size) + split(LONG_EARLY, 1000 + size) + split(TOKENS[token], size)
    assert scan(chunks) == "0" * (len(chunks) - 1) + "1"

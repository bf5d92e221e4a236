"""`make example-vllm`: load-balance two real vLLM servers on CPU.

The optional argument is the number of seconds to measure each load balancer.
"""

from pathlib import Path

import requests

from bench.real.servers import PORT, install, start
from examples.compare import compare
from lab.fleet import free_network

REQUEST = {"model": "tiny", "prompt": [5, 6, 7, 8], "max_tokens": 16, "ignore_eos": True, "detokenize": False}


def send_request(url):
    requests.post(f"{url}/v1/completions", json=REQUEST, timeout=60).raise_for_status()


programs, version = install("vllm")
print(version)
network = free_network(PORT, addresses=2, fleets=1)
addresses = [f"{network}.0.{number}:{PORT}" for number in (1, 2)]
compare(
    Path(__file__).with_name("policy.yaml"),
    addresses,
    lambda address, folder: start("vllm", programs, address.partition(":")[0], folder),
    send_request,
)

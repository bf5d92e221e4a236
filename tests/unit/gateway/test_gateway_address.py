import pytest

from trimtab_gateway.scheduling.address import envoy_address


@pytest.mark.parametrize(
    ("endpoint", "known_as"),
    [
        ("http://10.0.0.7:8000", "10.0.0.7:8000"),
        ("10.0.0.7:8000", "10.0.0.7:8000"),
        ("http://10.0.0.7", "10.0.0.7:80"),
        ("http://10.0.0.7:8000/v1", "10.0.0.7:8000"),
        ("http://[fd00::7]:8000", "[fd00::7]:8000"),
        ("https://10.0.0.7:8000", ""),
        ("http://llm-0.llm:8000", ""),
        ("grpc://10.0.0.7:8000", ""),
        ("http://10.0.0.7:port", ""),
    ],
)
def test_endpoint_url_is_converted_to_envoys_ip_and_port(endpoint, known_as):
    assert envoy_address(endpoint) == known_as

"""Endpoints become the IP:PORT addresses that Envoy needs, or are left out with a reason."""

import pytest

from trimtab_gateway.pool.address import AddressBook

NAMED = "http://llm-0.llm:8000"


def book_of(*endpoints):
    book = AddressBook()
    book.set_endpoints(endpoints)
    return book


@pytest.mark.parametrize(
    ("endpoint", "known_as"),
    [
        ("http://10.0.0.7:8000", "10.0.0.7:8000"),
        ("10.0.0.7:8000", "10.0.0.7:8000"),
        ("http://10.0.0.7", "10.0.0.7:80"),
        ("http://10.0.0.7:8000/v1", "10.0.0.7:8000"),
        ("http://[fd00::7]:8000", "[fd00::7]:8000"),
        ("https://10.0.0.7:8000", ""),
        (NAMED, ""),
        ("grpc://10.0.0.7:8000", ""),
        ("http://10.0.0.7:port", ""),
    ],
)
def test_endpoint_url_is_converted_to_envoys_ip_and_port(endpoint, known_as):
    book = book_of(endpoint)
    assert book.address(endpoint) == known_as
    assert (endpoint in book.unusable) == (not known_as)


def test_a_host_name_prefers_ipv4_and_keeps_its_address_while_dns_lists_it():
    book = book_of(NAMED)
    book.record_lookup("llm-0.llm", ["fd00::1", "10.0.0.9"])
    assert book.address(NAMED) == "10.0.0.9:8000"
    book.record_lookup("llm-0.llm", ["10.0.0.1", "10.0.0.9"])
    assert book.address(NAMED) == "10.0.0.9:8000"
    book.record_lookup("llm-0.llm", ["fd00::1"])
    assert book.address(NAMED) == "[fd00::1]:8000"


def test_a_failed_lookup_is_reported_unless_an_earlier_address_is_known():
    book = book_of(NAMED)
    book.record_lookup_error("llm-0.llm", "no such host")
    assert book.unusable == {NAMED: "cannot resolve llm-0.llm: no such host"}
    assert not book.unresolved()
    book.record_lookup("llm-0.llm", ["10.0.0.9"])
    book.record_lookup_error("llm-0.llm", "timeout")
    assert book.address(NAMED) == "10.0.0.9:8000"

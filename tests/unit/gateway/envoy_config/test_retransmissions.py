"""The settings by which Envoy survives a bad link, and gives up a dead one."""

import socket

import pytest

from trimtab_gateway.commands.gateway.picker import read_envoy_config
from trimtab_gateway.envoy_config.config import EnvoyConfig, named
from trimtab_gateway.envoy_config.retransmissions import TCP_RTO_MAX_MS, limit_retransmissions
from trimtab_gateway.envoy_config.upstream import CLUSTERS

BREAK_SECONDS = 30
DEAD_PEER_SECONDS = 75


@pytest.fixture
def config(tmp_path):
    return EnvoyConfig(read_envoy_config(), tmp_path)


def refuse(*_):
    raise OSError("Protocol not available")


def test_a_recent_kernel_caps_the_retransmissions_to_clients_and_servers(config, monkeypatch):
    monkeypatch.setattr(socket.socket, "setsockopt", lambda *_: None)
    own = {"level": 6, "name": TCP_RTO_MAX_MS, "int_value": 9000}
    named(config.clusters, "waking")["upstream_bind_config"] = {"socket_options": [own]}
    limit_retransmissions(config)
    sections = [config.listener, *(named(config.clusters, name)["upstream_bind_config"] for name in CLUSTERS)]
    assert [[option["int_value"] for option in each["socket_options"]] for each in sections] == [[4000]] * 3 + [[9000]]


def test_an_older_kernel_gets_no_option_on_which_envoy_would_exit(config, monkeypatch):
    monkeypatch.setattr(socket.socket, "setsockopt", refuse)
    limit_retransmissions(config)
    assert config.root == read_envoy_config()


def test_keepalives_outlast_a_break_but_notice_a_dead_peer(config):
    upstreams = (named(config.clusters, name)["upstream_connection_options"] for name in CLUSTERS)
    for keepalive in (section["tcp_keepalive"] for section in (config.listener, *upstreams)):
        probing_seconds = keepalive["keepalive_interval"] * keepalive["keepalive_probes"]
        assert probing_seconds - keepalive["keepalive_interval"] > BREAK_SECONDS
        assert keepalive["keepalive_time"] + probing_seconds < DEAD_PEER_SECONDS


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_a_connection_may_lose_two_syns(config, cluster):
    assert float(named(config.clusters, cluster)["connect_timeout"].removesuffix("s")) > 3.0

"""TLS to nodes that a cluster or a Sentinel names by IP address."""

import contextlib
import subprocess

import pytest
from redis import Redis
from support.redis_lab import RedisServer, until

from lab.ports import free_port
from trimtab import QueueUnavailable

pytestmark = pytest.mark.integration

SUBJECT_NAMES = {"url_host": "DNS:localhost", "address": "IP:127.0.0.1", "stranger": "DNS:stranger.example"}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    for name, subject in SUBJECT_NAMES.items():
        command = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 "
            f"-keyout {name}.key -out {name}.crt -subj /CN={name} -addext subjectAltName={subject}"
        )
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    (folder / "ca.crt").write_text("".join((folder / f"{name}.crt").read_text() for name in SUBJECT_NAMES))
    return folder


def tls_options(certificates, name):
    return [
        *("--tls-cert-file", str(certificates / f"{name}.crt"), "--tls-key-file", str(certificates / f"{name}.key")),
        *("--tls-ca-cert-file", str(certificates / "ca.crt"), "--tls-auth-clients", "no"),
    ]


@pytest.fixture(scope="module")
def cluster_port(certificates):
    options = ["--cluster-enabled", "yes", "--tls-cluster", "yes", "--cluster-announce-ip", "127.0.0.1"]
    options += ["--cluster-port", str(free_port()), *tls_options(certificates, "url_host")]
    with (
        RedisServer(certificates / "cluster", *options, tls=True) as server,
        Redis("localhost", server.port, ssl=True, ssl_ca_certs=str(certificates / "ca.crt")) as client,
    ):
        client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        until(lambda: client.cluster("info")["cluster_state"] == "ok")
        yield server.port


@contextlib.contextmanager
def sentinel_url(folder, certificates, master_certificate):
    with RedisServer(folder / "master", *tls_options(certificates, master_certificate), tls=True) as master:
        config = folder / "sentinel.conf"
        config.write_text(f"sentinel monitor main 127.0.0.1 {master.port} 1\n")
        options = [*tls_options(certificates, "url_host"), "--tls-replication", "yes", "--sentinel"]
        sentinel = RedisServer(folder / "sentinel", *options, tls=True)
        sentinel.command.insert(1, str(config))
        with sentinel:
            yield f"rediss+sentinel://localhost:{sentinel.port}/main/0?ssl_ca_certs={certificates / 'ca.crt'}"


def test_a_cluster_node_named_by_address_is_verified_against_the_url_host(make, certificates, cluster_port):
    assert make(redis=f"rediss://localhost:{cluster_port}/0?ssl_ca_certs={certificates / 'ca.crt'}").enqueue(b"x")


def test_an_address_in_the_url_must_be_in_the_certificate(make, certificates, cluster_port):
    url = f"rediss://127.0.0.1:{cluster_port}/0?ssl_ca_certs={certificates / 'ca.crt'}"
    with pytest.raises(QueueUnavailable, match="IP address mismatch"):
        make(redis=url, timeout_seconds=0.01).enqueue(b"x")


@pytest.mark.parametrize("master_certificate", ["url_host", "address"])
def test_a_master_may_be_certified_for_the_url_host_or_its_address(make, tmp_path, certificates, master_certificate):
    with sentinel_url(tmp_path, certificates, master_certificate) as url, contextlib.closing(make(redis=url)) as queue:
        assert queue.enqueue(b"x")


def test_a_master_certified_for_another_name_is_rejected(make, tmp_path, certificates):
    with sentinel_url(tmp_path, certificates, "stranger") as url, pytest.raises(QueueUnavailable, match="mismatch"):
        make(redis=url, timeout_seconds=0.01).enqueue(b"x")

"""The controller's Redis client: reconnection, authentication, TLS and error translation."""

import datetime as dt
import ipaddress
import os
import signal
import time
from pathlib import Path

import pytest
import redis
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from redis_server import redis_server
from support.eventually import PATIENCE_SECONDS

from lab.ports import free_port
from trimtab_common.errors import ConfigError, Denied, Rejected, TimedOut, Unreachable
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect, redis_errors, translate_redis_error

pytestmark = pytest.mark.integration


@pytest.fixture
def client_of():
    clients = []

    def make(**settings):
        clients.append(connect(Settings(**{"redis_timeout_seconds": PATIENCE_SECONDS} | settings)))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


def attempt(client):
    with redis_errors():
        return client.get("key")


@pytest.mark.realtime
def test_command_to_a_hanging_server_is_not_retried(tmp_path, client_of):
    with redis_server(tmp_path) as (port, process):
        client = client_of(redis_url=f"redis://127.0.0.1:{port}/0", redis_timeout_seconds=0.5)
        assert attempt(client) is None
        connections = client.info()["total_connections_received"]
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        started = time.monotonic()
        with pytest.raises(TimedOut):
            attempt(client)
        assert 0.5 <= time.monotonic() - started < 1.0
        process.send_signal(signal.SIGCONT)
        assert attempt(client) is None
        assert client.info()["total_connections_received"] == connections + 1, "the one that goes on"


def test_a_restarted_server_is_found_again_at_once(tmp_path, client_of):
    with redis_server(tmp_path) as (port, _):
        client = client_of(redis_url=f"redis://127.0.0.1:{port}/0")
        assert attempt(client) is None
    with pytest.raises(Unreachable, match="refused"):
        attempt(client)
    with redis_server(tmp_path, port=port):
        assert attempt(client) is None


def test_a_password_file_that_rotates_is_read_for_each_connection(tmp_path, client_of):
    secret = tmp_path / "password"
    secret.write_text("first\n")
    with redis_server(tmp_path, "--requirepass", "first") as (port, _):
        client = client_of(redis_url=f"redis://127.0.0.1:{port}/0", redis_password_file=str(secret))
        assert attempt(client) is None
        client.config_set("requirepass", "second")
        secret.write_text("second\n")
        client.connection_pool.disconnect()
        assert attempt(client) is None
        secret.write_text("wrong\n")
        client.connection_pool.disconnect()
        with pytest.raises(Denied, match=r"WRONGPASS|invalid") as raised:
            attempt(client)
        assert "wrong" not in str(raised.value).replace("WRONGPASS", "")
        secret.unlink()
        client.connection_pool.disconnect()
        with pytest.raises(Denied, match="--redis-password-file"):
            attempt(client)


def test_missing_password_raises_denied(tmp_path, client_of):
    with (
        redis_server(tmp_path, "--requirepass", "x") as (port, _),
        pytest.raises(Denied, match="--redis-password-file"),
    ):
        attempt(client_of(redis_url=f"redis://127.0.0.1:{port}/0"))


def test_acl_user_authenticates_with_a_password_file(tmp_path, client_of):
    secret = tmp_path / "password"
    secret.write_text("pw")
    with redis_server(tmp_path) as (port, _):
        admin = client_of(redis_url=f"redis://127.0.0.1:{port}/0")
        admin.execute_command(
            "ACL", "SETUSER", "trim", "on", ">pw", "~trimtab:*", "resetchannels", "&trimtab:*", "+@all"
        )
        client = client_of(redis_url=f"redis://trim:ignored@127.0.0.1:{port}/0", redis_password_file=str(secret))
        with redis_errors():
            assert client.get("trimtab:{a/b}:limit") is None
        with pytest.raises(Denied, match=r"(?i)permission|NOPERM"):
            attempt(client)


IN_SCRIPT_6_2 = "Error running script (call to f_ab): @user_script:15: @user_script: 15:"


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (redis.ReadOnlyError("You can't write against a read only replica."), Unreachable),
        (redis.BusyLoadingError("Redis is loading the dataset in memory"), Unreachable),
        (redis.ResponseError("MASTERDOWN Link with MASTER is down"), Unreachable),
        (redis.ResponseError("OOM command not allowed when used memory > 'maxmemory'."), Unreachable),
        (redis.OutOfMemoryError("command not allowed"), Unreachable),
        (redis.ResponseError(f"{IN_SCRIPT_6_2} -OOM command not allowed when used memory > 'maxmemory'."), Unreachable),
        (redis.ResponseError(f"{IN_SCRIPT_6_2} -READONLY You can't write against a read only replica."), Unreachable),
        (redis.ResponseError(f"{IN_SCRIPT_6_2} WRONGTYPE Operation against a key"), Rejected),
        (redis.ResponseError("NOAUTH Authentication required."), Denied),
        (redis.exceptions.NoPermissionError("no permissions"), Denied),
        (redis.ResponseError("WRONGTYPE Operation against a key"), Rejected),
        (redis.TimeoutError("Timeout reading from socket"), TimedOut),
        (TimeoutError(), TimedOut),
        (ConnectionResetError("reset"), Unreachable),
    ],
)
def test_redis_error_message_determines_the_exception_type(error, kind):
    translated = translate_redis_error(error)
    assert type(translated) is kind
    assert translated.system == "Redis"
    assert "script" not in translated.message


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        pytest.param({"redis_password_file": "/nowhere"}, "--redis-password-file /nowhere", id="password"),
        pytest.param({"redis_url": "rediss://h", "redis_ca_file": "/nowhere"}, "--redis-ca-file /nowhere", id="ca"),
        pytest.param({"redis_url": "rediss://h", "redis_ca_file": str(Path(__file__))}, "PEM", id="ca-rubbish"),
        pytest.param({"redis_ca_file": "/nowhere"}, "only a rediss:// URL", id="ca-without-tls"),
    ],
)
def test_a_wrong_setting_is_one_clear_line(settings, words):
    with pytest.raises(ConfigError, match=words):
        connect(Settings(**settings))


@pytest.fixture
def certificate(tmp_path):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "test")])
    now = dt.datetime.now(dt.UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - dt.timedelta(hours=1))
        .not_valid_after(now + dt.timedelta(hours=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    (tmp_path / "tls.crt").write_bytes(made.public_bytes(pem))
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "tls.key").write_bytes(secret)
    return tmp_path


def test_tls_works_with_a_custom_ca(certificate, client_of):
    port = free_port()
    files = ["--tls-cert-file", "tls.crt", "--tls-key-file", "tls.key", "--tls-ca-cert-file", "tls.crt"]
    options = ["--tls-port", str(port), "--tls-auth-clients", "no", *files]
    with redis_server(certificate, *options):
        url = f"rediss://127.0.0.1:{port}/0"
        assert attempt(client_of(redis_url=url, redis_ca_file=str(certificate / "tls.crt"))) is None
        with pytest.raises(Unreachable, match=r"(?i)certificate"):
            attempt(client_of(redis_url=url))

"""Connections to Redis from the settings: topology, timeouts, credentials and TLS."""

import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import redis
from redis import exceptions
from redis.backoff import NoBackoff
from redis.credentials import CredentialProvider
from redis.retry import Retry

from trimtab._redis_topology import RedisTopology
from trimtab_common.errors import ConfigError
from trimtab_common.settings import Settings, read_secret

MAX_CONNECTIONS = 16


class PasswordFile(CredentialProvider):
    """A credential provider that rereads the password file for each new connection, so that it can be rotated."""

    def __init__(self, path: str, username: str) -> None:
        self._path = path
        self._username = username

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """Return the username, if any, and the password that the file currently holds."""
        password = read_secret(self._path, "redis_password_file")
        return (self._username, password) if self._username else (password,)

    async def get_credentials_async(self) -> tuple[str] | tuple[str, str]:
        """Return the username, if any, and the file's password. The file is small, so it is read synchronously."""
        return self.get_credentials()


def asyncio_connector(settings: Settings) -> Callable[[str], redis.asyncio.Redis]:
    """Return a function that creates an asyncio client for the shard of a key. Bad settings raise `ConfigError`."""
    return partial(build_topology(settings).asyncio_client, client_name="trimtab-gateway")


def build_topology(settings: Settings, *, text: bool = True, **extra_options: Any) -> RedisTopology:
    """Build the Redis topology (server, cluster or Sentinel) from the settings; raise `ConfigError` for a bad URL."""
    options = _connection_options(settings, text=text) | extra_options
    try:
        return RedisTopology(settings.redis_url, **options)
    except (ValueError, TypeError) as error:
        raise ConfigError(f"--redis-url: {error}") from error


def _connection_options(settings: Settings, *, text: bool = True) -> dict[str, Any]:
    """Build redis-py's connection options from the settings: timeouts, retry, credentials and TLS."""
    timeout = settings.redis_timeout_seconds
    options: dict[str, Any] = {
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
        "max_connections": MAX_CONNECTIONS,
        "decode_responses": text,
        "encoding_errors": "replace",  # or one worker's invalid UTF-8 would fail every reply
        "legacy_responses": False,
        "health_check_interval": 0,  # a health check nests its own retries into those of the command
        "retry": Retry(NoBackoff(), 1, supported_errors=(exceptions.ConnectionError,)),
        "client_name": "trimtab-controller",
    }
    url = settings.redis_url
    if settings.redis_password_file:
        read_secret(settings.redis_password_file, "redis_password_file")
        username = url.secrets.get("username", "")
        options["credential_provider"] = PasswordFile(settings.redis_password_file, username)
    else:
        options |= url.secrets
    if settings.redis_ca_file:
        if not RedisTopology(url).url.startswith("rediss:"):
            raise ConfigError("--redis-ca-file: only a rediss:// URL uses TLS")
        options["ssl_ca_certs"] = _validate_ca_file(settings.redis_ca_file)
    return options


def _validate_ca_file(path: str) -> str:
    """Return the path if it is a PEM file of CA certificates; otherwise raise `ConfigError`."""
    try:
        if not Path(path).is_file():
            raise ConfigError(f"--redis-ca-file {path}: no such file")
        ssl.create_default_context(cafile=path)
    except OSError as error:  # SSLError is one
        raise ConfigError(f"--redis-ca-file {path}: no certificates in PEM form") from error
    return path

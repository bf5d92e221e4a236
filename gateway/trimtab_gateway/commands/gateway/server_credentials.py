"""Reads the servers' API keys and CAs. Errors are `ValueError`s that never quote a file, as any word may be a key."""

import logging
import re
from pathlib import Path

from trimtab_common.decoding import decode_text
from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.trusted_cas import parse_cas, read_cas
from trimtab_gateway.envoy_config.upstream import write_cas, write_script
from trimtab_gateway.envoy_config.watched_files import WatchedFiles
from trimtab_gateway.pool.model_client import ModelClient
from trimtab_gateway.pool.upstream import ANY_SERVER, Credentials
from trimtab_gateway.standalone.urls import parse_server_url

_POLICY = re.compile(r"[a-z0-9-]+/(?!v1$)[a-z0-9.-]+")

log = logging.getLogger("gateway")


class ModelKeys(Feature):
    """The keys of `--models-key-file`, which SIGHUP reloads. It is not watched, because it may be a pipe."""

    def __init__(self, path: str, client: ModelClient) -> None:
        self._path = path
        self._client = client
        client.api_keys = self._read()

    def reload(self) -> None:
        """Read the file again."""
        try:
            self._client.api_keys = self._read()
        except ValueError as error:
            log.warning("%s; its last keys stay in force", error)

    def _read(self) -> list[str]:
        """Return the file's keys."""
        try:
            return _parse_key_list(decode_text(Path(self._path).read_bytes()))
        except UnicodeDecodeError:
            raise ValueError(f"--models-key-file {self._path}: it is not UTF-8 text") from None
        except (OSError, ValueError) as error:
            raise ValueError(f"--models-key-file {self._path}: {getattr(error, 'strerror', error)}") from error


class ServerKeys(WatchedFiles):
    """The keys of `--server-keys-file`."""

    flag = "--server-keys-file"

    def __init__(self, path: str, credentials: Credentials) -> None:
        self._credentials = credentials
        super().__init__(self.flag, Path(path))

    def load(self, contents: list[bytes]) -> None:
        """Give the picker the keys."""
        self._credentials.keys = _parse_server_keys(decode_text(contents[0], "replace"))

    def publish(self, config: EnvoyConfig) -> object:
        """Give Envoy the keys."""
        return write_script(config, self._credentials)


class SharedKey(ServerKeys):
    """The only key of `--models-key-file`, as that of all servers."""

    flag = "--models-key-file"

    def load(self, contents: list[bytes]) -> None:
        """Give the picker the key."""
        key, *others = set(_parse_key_list(decode_text(contents[0], "replace")))
        if others:
            raise ValueError("it has several keys; with --api-keys-file, assign them to servers in --server-keys-file")
        self._credentials.keys = {ANY_SERVER: key}


class ServerCas(WatchedFiles):
    """The CAs of `--server-ca-file`."""

    def __init__(self, path: str, credentials: Credentials) -> None:
        self._credentials = credentials
        super().__init__("--server-ca-file", Path(path))

    def load(self, contents: list[bytes]) -> None:
        """Give the picker the CAs."""
        self._credentials.trusted_cas = parse_cas(decode_text(contents[0], "replace"))

    def publish(self, config: EnvoyConfig) -> object:
        """Give Envoy the CAs."""
        return write_cas(config, self._credentials)


def read_system_cas() -> str:
    """Return the system's CAs. If they are unusable, warn and return ""."""
    try:
        return read_cas()
    except ValueError as error:
        log.warning("%s; HTTPS servers need --server-ca-file", error)
        return ""


def _parse_key_list(text: str) -> list[str]:
    """Return one key from each line."""
    keys = [line.strip() for line in text.splitlines() if line.strip()]
    if not keys:
        raise ValueError("it is empty")
    if not all(key.isascii() and key.isprintable() for key in keys):
        raise ValueError("expected one key of ASCII text on each line")
    return keys


def _parse_server_keys(text: str) -> dict[str, str]:
    """Return the keys by their owners: URLs, policies and `*`."""
    keys: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), start=1):
        words = [word.strip("\"'") for word in re.sub(r"(^|\s)#.*", "", line).split()]
        if not words:
            continue
        try:
            owner, key = _parse_entry(words)
        except ValueError:
            raise ValueError(
                f"line {number}: expected `URL KEY`, `NAMESPACE/POLICY KEY` or `* KEY`, in ASCII"
            ) from None
        if keys.setdefault(owner, key) != key:
            raise ValueError(f"line {number}: this server already has another key")
    if not keys:
        raise ValueError("it is empty")
    return keys


def _parse_entry(words: list[str]) -> tuple[str, str]:
    """Return a line's owner in its usual spelling, and its key."""
    owner, key = words
    if key == ANY_SERVER or "://" in key:
        raise ValueError("the columns are swapped")
    is_url = owner != ANY_SERVER and not _POLICY.fullmatch(owner)
    return parse_server_url(owner) if is_url else owner, _parse_key_list(key)[0]

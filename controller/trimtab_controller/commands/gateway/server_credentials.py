"""Reads the servers' API keys and CAs. Errors are `ValueError`s that never quote a file, as any word may be a key."""

from __future__ import annotations

import codecs
import logging
import re
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path
from typing import TypeVar

from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.pool.model_client import ModelClient
from trimtab_gateway.pool.upstream import ANY_SERVER, Credentials, tls_context
from trimtab_gateway.standalone.urls import parse_server_url

MAX_BYTES = 4 << 20
"""Far more than a system's CAs. A larger file is something else."""
_POLICY = re.compile(r"[a-z0-9-]+/(?!v1$)[a-z0-9.-]+")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\r\n ]+-----END CERTIFICATE-----")

T = TypeVar("T")

log = logging.getLogger("gateway")


class ModelKeys(Feature):
    """The keys of `--models-key-file`, which SIGHUP reloads."""

    def __init__(self, path: str, client: ModelClient) -> None:
        self._path = path
        self._client = client
        client.api_keys = _read("--models-key-file", path, _parse_key_list)

    def reload(self) -> None:
        """Read the file again."""
        try:
            self._client.api_keys = _read("--models-key-file", self._path, _parse_key_list)
        except ValueError as error:
            log.warning("%s; its last keys stay in force", error)


@dataclass(frozen=True, slots=True)
class CredentialFiles:
    """The files with the servers' credentials. Without a `keys_file`, all get the key in `shared_key_file`, if any."""

    ca_file: str | None = None
    keys_file: str | None = None
    shared_key_file: str | None = None

    def read(self) -> Credentials:
        """Return their present content."""
        keys = {}
        if self.keys_file:
            keys = _read("--server-keys-file", self.keys_file, _parse_server_keys)
        elif self.shared_key_file:
            keys = _read("--models-key-file", self.shared_key_file, _parse_shared_key)
        trusted_cas = _read("--server-ca-file", self.ca_file, _parse_cas) if self.ca_file else _read_system_cas()
        return Credentials(keys, trusted_cas)


def _read(flag: str, path: str, parse: Callable[[str], T]) -> T:
    """Parse a file in UTF-8 or PowerShell's UTF-16, and name it in any error."""
    try:
        with Path(path).open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) <= MAX_BYTES:
            is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            return parse(data.decode("utf-16" if is_utf16 else "utf-8-sig"))
        reason = f"it is larger than {MAX_BYTES >> 20} MiB"
    except UnicodeDecodeError:
        reason = "it is not UTF-8 text"
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
    raise ValueError(f"{flag} {path}: {reason}")


def _parse_key_list(text: str) -> list[str]:
    """Return one key from each line."""
    keys = [line.strip() for line in text.splitlines() if line.strip()]
    if not keys:
        raise ValueError("it is empty")
    if not all(key.isascii() and key.isprintable() for key in keys):
        raise ValueError("expected one key of ASCII text on each line")
    return keys


def _parse_shared_key(text: str) -> dict[str, str]:
    """Return the only key of a list as that of all servers."""
    key, *others = set(_parse_key_list(text))
    if others:
        raise ValueError("it has several keys; with --api-keys-file, assign them to servers in --server-keys-file")
    return {ANY_SERVER: key}


@lru_cache(maxsize=1)
def _parse_server_keys(text: str) -> dict[str, str]:
    """Return the keys by their owners: URLs, policies and `*`."""
    keys: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), start=1):
        words = [word.strip("\"'") for word in re.sub(r"(^|\s)#.*", "", line).split()]
        if not words:
            continue
        try:
            owner, key = words
            _parse_key_list(key)
            if owner != ANY_SERVER and not _POLICY.fullmatch(owner):
                owner = parse_server_url(owner)
        except ValueError:
            raise ValueError(
                f"line {number}: expected `URL KEY`, `NAMESPACE/POLICY KEY` or `* KEY`, in ASCII"
            ) from None
        if keys.setdefault(owner, key) != key:
            raise ValueError(f"line {number}: this server already has another key")
    if not keys:
        raise ValueError("it is empty")
    return keys


@lru_cache(maxsize=1)
def _parse_cas(text: str) -> str:
    """Return the certificates of a PEM file, without any private key beside them."""
    certificates = _CERTIFICATE.findall(text)
    if certificates and len(certificates) == text.count("BEGIN CERTIFICATE"):
        trusted_cas = "\n".join([*certificates, ""])
        with suppress(ssl.SSLError):
            tls_context(trusted_cas)
            return trusted_cas
    raise ValueError("expected complete certificates in PEM format")


@cache
def _read_system_cas() -> str:
    """Return the CAs of `SSL_CERT_FILE` or OpenSSL, or else Mozilla's. Empty if unusable, which only HTTPS minds."""
    path = ssl.get_default_verify_paths().cafile
    if path is None:
        from requests.utils import DEFAULT_CA_BUNDLE_PATH

        path = DEFAULT_CA_BUNDLE_PATH
    try:
        return _read("CA file", path, _parse_cas)
    except ValueError as error:
        log.warning("%s", error)
        return ""

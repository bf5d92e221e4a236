"""Reads the CA certificates that verify model servers and the OTLP collector."""

import re
import ssl
from contextlib import suppress
from pathlib import Path

from trimtab_common.decoding import decode_text
from trimtab_gateway.pool.upstream import tls_context

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\r\n ]+-----END CERTIFICATE-----")


def read_cas(path: str | None = None) -> str:
    """Return a file's CAs, or those of `SSL_CERT_FILE` or OpenSSL, or else Mozilla's. May raise `ValueError`."""
    path = path or ssl.get_default_verify_paths().cafile
    if not path:
        from requests.utils import DEFAULT_CA_BUNDLE_PATH  # noqa: PLC0415 - slow, and rarely needed

        path = DEFAULT_CA_BUNDLE_PATH
    try:
        return parse_cas(decode_text(Path(path).read_bytes(), "replace"))
    except (OSError, ValueError) as error:
        raise ValueError(f"cannot read the CAs in {path}: {getattr(error, 'strerror', error)}") from error


def parse_cas(text: str) -> str:
    """Return the certificates of a PEM file, without any private key beside them."""
    certificates = _CERTIFICATE.findall(text)
    if certificates and len(certificates) == text.count("BEGIN CERTIFICATE"):
        trusted_cas = "\n".join([*certificates, ""])
        with suppress(ssl.SSLError):
            tls_context(trusted_cas)
            return trusted_cas
    raise ValueError("expected complete certificates in PEM format")

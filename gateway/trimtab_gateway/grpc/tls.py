"""The server's TLS certificate, loaded from files or self-signed at startup. Gateways do not verify it."""

import os
import ssl
from contextlib import ExitStack
from datetime import datetime, timedelta
from logging import getLogger

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog

SELF_SIGNED_VALIDITY = timedelta(days=3650)


def certificate(enabled: bool, cert_file: str, key_file: str) -> Certificate | None:
    """Return the certificate selected by `--tls`, `--tls-cert` and `--tls-key`, or None if TLS is off.

    Raises:
        ValueError: the files cannot be loaded, or a key is given without a certificate.
    """
    if key_file and not cert_file:
        raise ValueError("--tls-key needs --tls-cert, the certificate of that key")
    try:
        return Certificate(cert_file, key_file) if enabled or cert_file else None
    except OSError as error:  # includes ssl.SSLError
        files = (
            f"--tls-cert {cert_file}, --tls-key {key_file}" if key_file else f"--tls-cert {cert_file} without --tls-key"
        )
        raise ValueError(f"{files}: {error}") from error


class Certificate:
    """A TLS server certificate. Its files are reloaded for each connection, so they can be rotated at run time."""

    def __init__(self, file: str = "", key: str = "", *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._files = file, key
        self._outage_log = OutageLog(getLogger("gateway"))
        self._context = _load_context(file, key) if file else _self_signed_context(clock.now())

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection, reloading the files. Keep the previous one if they are
        invalid.
        """
        if self._files[0]:
            try:
                self._context = _load_context(*self._files)
            except OSError as error:
                self._outage_log.failed("the last certificate stays in use, for %s: %s", self._files[0], error)
            else:
                self._outage_log.succeeded("the certificate %s is valid again", self._files[0])
        return self._context


def _load_context(cert_file: str, key_file: str) -> ssl.SSLContext:
    """Create a TLS server context for HTTP/2 from PEM files."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(cert_file, key_file or None, password="")
    return context


def _self_signed_context(now: datetime) -> ssl.SSLContext:
    """Create a TLS server context with a new self-signed certificate, without writing to disk."""
    from cryptography import x509  # noqa: PLC0415 - slow to import, and rarely needed
    from cryptography.hazmat.primitives import hashes, serialization  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "trimtab-gateway")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(now - timedelta(days=1)).not_valid_after(now + SELF_SIGNED_VALIDITY)
    names = x509.SubjectAlternativeName([x509.DNSName("trimtab-gateway")])
    signed = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    no_password = serialization.NoEncryption()
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, no_password)
    with ExitStack() as stack:
        return _load_context(_pipe_path(stack, signed.public_bytes(pem)), _pipe_path(stack, secret))


def _pipe_path(stack: ExitStack, text: bytes) -> str:
    """Write `text` into a pipe and return a /dev/fd path to read it once, because OpenSSL only loads files."""
    reading, writing = os.pipe()
    stack.callback(os.close, reading)
    with os.fdopen(writing, "wb") as pipe:
        pipe.write(text)
    return f"/dev/fd/{reading}"

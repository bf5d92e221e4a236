"""TLS on the listener. Envoy gets the certificate as a secret (SDS), so a new one cuts no connection."""

import base64
import re
import ssl

from trimtab_common.decoding import decode_text
from trimtab_gateway.envoy_config.config import EnvoyConfig, extension, message
from trimtab_gateway.envoy_config.watched_files import WatchedFiles

SECRET_NAME = "listener_tls"  # noqa: S105 - only its name
HANDSHAKE_TIMEOUT = "45s"
"""As long as a client may take for its request's headers."""
KEY_TYPE_OIDS = {
    "RSA": "06092a864886f70d010101",
    "P-256": "06082a8648ce3d030107",
    "P-384": "06052b81040022",
    "P-521": "06052b81040023",
}
"""The key types that Envoy accepts, with their object identifiers in DER. OpenSSL accepts more."""
_TLS = "extensions.transport_sockets.tls.v3"
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-----END CERTIFICATE-----")


class ListenerTls(WatchedFiles):
    """Accepts only TLS. Its two paths are the certificate chain and the private key, and may be the same file."""

    def load(self, contents: list[bytes]) -> None:
        """Adopt the pair if Envoy can use it."""
        chain, key = (decode_text(content, "replace").encode() for content in contents)
        if (leaf := _CERTIFICATE.search(chain)) is None:
            raise ValueError("expected a certificate in PEM format")
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self.paths[0], self.paths[1], password="")
        except OSError as error:
            reason = (getattr(error, "reason", None) or "invalid PEM").lower().replace("_", " ")
            raise ValueError(
                f"{reason}; expected a complete certificate, and its unencrypted private key in {self.paths[1]}"
            ) from error
        if self.read() != contents:  # OpenSSL has read the files itself
            raise ValueError("it changed while it was read")
        if not any(bytes.fromhex(oid) in base64.b64decode(leaf[1]) for oid in KEY_TYPE_OIDS.values()):
            raise ValueError(f"Envoy does not support its key type; use one of {', '.join(KEY_TYPE_OIDS)}")
        self._pair = {"certificate_chain": chain, "private_key": key}

    def publish(self, config: EnvoyConfig) -> object:
        """Write the certificate and its key as one secret, so that Envoy never sees a mismatched pair."""
        pair = {name: {"inline_bytes": base64.b64encode(pem).decode()} for name, pem in self._pair.items()}
        secret = message(f"{_TLS}.Secret", name=SECRET_NAME, tls_certificate=pair)
        return {"name": SECRET_NAME, "sds_config": config.write_resource(f"{SECRET_NAME}.json", secret)}

    def edit(self, config: EnvoyConfig) -> None:
        """Terminate TLS on each filter chain, and choose between them by ALPN."""
        secret = self.publish(config)
        listener = config.listener
        others = [entry for entry in listener.get("listener_filters", ()) if "http_inspector" not in entry["name"]]
        inspector = extension("tls_inspector", "extensions.filters.listener.tls_inspector.v3.TlsInspector")
        listener["listener_filters"] = [*others, inspector]
        for chain in listener["filter_chains"]:
            protocols = ["http/1.1"]
            if "h2c" in chain.get("filter_chain_match", {}).get("application_protocols", ()):
                protocols = chain["filter_chain_match"]["application_protocols"] = ["h2"]
            context = {"alpn_protocols": protocols, "tls_certificate_sds_secret_configs": [secret]}
            chain["transport_socket"] = extension("tls", f"{_TLS}.DownstreamTlsContext", common_tls_context=context)
            chain["transport_socket_connect_timeout"] = HANDSHAKE_TIMEOUT

"""Envoy's OpenTelemetry spans, configured by the environment variables of the OpenTelemetry SDKs."""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

from trimtab_gateway.envoy_config.config import EnvoyConfig, extension, message
from trimtab_gateway.envoy_config.feature import Feature, Output
from trimtab_gateway.envoy_config.span_text import custom_tags, early_header_mutation
from trimtab_gateway.envoy_config.trusted_cas import read_cas

CLUSTER = "otlp"
GRPC_PORT = 4317
EXPORT_TIMEOUT = "10s"
_TRACER = "extensions.tracers.opentelemetry"
_HTTP_OPTIONS = "extensions.upstreams.http.v3.HttpProtocolOptions"


def is_tracing_on(environment: Mapping[str, str]) -> bool:
    """Return whether the environment asks for traces over OTLP."""
    is_disabled = environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    exporters = environment.get("OTEL_TRACES_EXPORTER") or "otlp"
    return bool(_option(environment, "ENDPOINT")) and "otlp" in exporters.lower() and not is_disabled


class Tracing(Feature):
    """Exports spans, which Envoy drops while the collector is down. Raises `ValueError` for an invalid variable."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        endpoint = _option(environment, "ENDPOINT")
        if not environment.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"):
            endpoint = f"{endpoint.rstrip('/')}/v1/traces"
        endpoint, has_grpc_scheme = re.subn(r"^grpc(s?)://", r"http\1://", endpoint, flags=re.IGNORECASE)  # as in vLLM
        self._url = url = urlsplit(endpoint if "://" in endpoint else f"http://{endpoint}")
        if url.scheme not in ("http", "https") or not re.fullmatch(r"[\w.:\[\]-]+", url.netloc) or not url.hostname:
            raise ValueError("the endpoint must be a URL such as http://collector:4318")
        self._port = url.port or (443 if url.scheme == "https" else 80)
        protocol = "grpc" if has_grpc_scheme else _option(environment, "PROTOCOL").lower()
        self._is_grpc = protocol == "grpc" if protocol else self._port == GRPC_PORT
        self._headers = _parse_pairs(_option(environment, "HEADERS"))
        self._resource = _parse_pairs(environment.get("OTEL_RESOURCE_ATTRIBUTES", ""))
        default_name = self._resource.get("service.name", "trimtab")
        self._resource["service.name"] = environment.get("OTEL_SERVICE_NAME") or default_name
        self._sampler = _sampler(environment)
        self._trusted_cas = read_cas(_option(environment, "CERTIFICATE")) if url.scheme == "https" else ""
        self.output = Output(
            failure_stats=rf"cluster\.{CLUSTER}\.upstream_(cx_connect_fail|cx_none_healthy|rq_4xx|rq_5xx)",
            success_stats=rf"cluster\.{CLUSTER}\.upstream_rq_2xx",
            warning=f"cannot export spans to {url.netloc}; check the collector and the OTEL_EXPORTER_OTLP_ variables",
            recovery="spans are exported again",
        )

    def edit(self, config: EnvoyConfig) -> None:
        """Add the tracer and the collector's cluster."""
        detector_type = f"{_TRACER}.resource_detectors.v3.StaticConfigResourceDetectorConfig"
        provider = extension(
            "opentelemetry",
            "config.trace.v3.OpenTelemetryConfig",
            resource_detectors=[extension("resource", detector_type, attributes=self._resource)],
            sampler=self._sampler,
            **self._exporter(),
        )
        # By default, Envoy writes its sampling decision into the request id.
        request_ids = message(
            "extensions.request_id.uuid.v3.UuidRequestIdConfig",
            pack_trace_reason=False,
            use_request_id_for_trace_sampling=False,
        )
        for manager in config.connection_managers:
            manager["tracing"] = {"provider": provider, "spawn_upstream_span": True, "custom_tags": custom_tags()}
            manager.setdefault("early_header_mutation_extensions", []).append(early_header_mutation())
            manager["request_id_extension"] = {"typed_config": request_ids}
        config.clusters.append(self._cluster())

    def _exporter(self) -> dict[str, Any]:
        """Build the tracer's field for OTLP over gRPC or HTTP. Envoy would read a single `%` as a format."""
        headers = [{"key": name.lower(), "value": value.replace("%", "%%")} for name, value in self._headers.items()]
        if self._is_grpc:
            target = {"cluster_name": CLUSTER, "authority": self._url.netloc}
            return {"grpc_service": {"envoy_grpc": target, "timeout": EXPORT_TIMEOUT, "initial_metadata": headers}}
        uri = {"uri": self._url.geturl(), "cluster": CLUSTER, "timeout": EXPORT_TIMEOUT}
        return {"http_service": {"http_uri": uri, "request_headers_to_add": [{"header": each} for each in headers]}}

    def _cluster(self) -> dict[str, Any]:
        """Build the collector's cluster. Envoy starts without waiting for its name to resolve."""
        endpoint = {"address": {"socket_address": {"address": self._url.hostname, "port_value": self._port}}}
        cluster: dict[str, Any] = {
            "name": CLUSTER,
            "type": "STRICT_DNS",
            "dns_lookup_family": "V4_PREFERRED",
            "wait_for_warm_on_init": False,
            "load_assignment": {"cluster_name": CLUSTER, "endpoints": [{"lb_endpoints": [{"endpoint": endpoint}]}]},
        }
        if self._is_grpc:
            http2 = message(_HTTP_OPTIONS, explicit_http_config={"http2_protocol_options": {}})
            cluster["typed_extension_protocol_options"] = {f"envoy.{_HTTP_OPTIONS}": http2}
        if self._trusted_cas:
            cluster["transport_socket"] = extension(
                "tls",
                "extensions.transport_sockets.tls.v3.UpstreamTlsContext",
                sni=self._url.hostname,
                auto_sni_san_validation=True,
                common_tls_context={
                    "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
                    "validation_context": {"trusted_ca": {"inline_string": self._trusted_cas}},
                },
            )
        return cluster


def _option(environment: Mapping[str, str], name: str) -> str:
    """Return an option of the exporter, where the variable for traces goes before the general one."""
    value = environment.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or environment.get(f"OTEL_EXPORTER_OTLP_{name}", "")
    return value.strip()


def _parse_pairs(text: str) -> dict[str, str]:
    """Parse `name=value,...`. The error does not repeat the text, which may hold a key."""
    entries = (entry.partition("=") for entry in text.split(",") if entry.strip())
    pairs = {name.strip(): unquote(value.strip()) for name, _, value in entries}
    if not all(re.fullmatch(r"[\w./-]+", name) and value.isprintable() for name, value in pairs.items()):
        raise ValueError("headers and resource attributes must have the form name=value,name=value")
    return pairs


def _sampler(environment: Mapping[str, str]) -> dict[str, Any]:
    """Build the sampler that `OTEL_TRACES_SAMPLER` names."""
    name = (environment.get("OTEL_TRACES_SAMPLER") or "parentbased_always_on").strip().lower()
    ratios = {"always_on": "1", "always_off": "0", "traceidratio": environment.get("OTEL_TRACES_SAMPLER_ARG") or "1"}
    ratio = float(ratios.get(name.removeprefix("parentbased_"), "nan"))
    if not 0.0 <= ratio <= 1.0:
        raise ValueError("the sampler must be always_on, always_off or traceidratio with an argument from 0 to 1")
    share = {"numerator": round(ratio * 1e6), "denominator": "MILLION"}
    sampler = extension("ratio", f"{_TRACER}.samplers.v3.TraceIdRatioBasedSamplerConfig", sampling_percentage=share)
    if name.startswith("parentbased_"):
        return extension("parent", f"{_TRACER}.samplers.v3.ParentBasedSamplerConfig", wrapped_sampler=sampler)
    return sampler

"""The access log and the token counts. Envoy writes both in the background, so neither can delay a request."""

from dataclasses import dataclass

from trimtab_gateway.envoy.access_log import USAGE_LOG
from trimtab_gateway.envoy.replies import FACTS
from trimtab_gateway.envoy_config.config import EXT_PROC, EnvoyConfig, extension, named
from trimtab_gateway.envoy_config.feature import Feature, Output

STDOUT = "-"
JOB_ID_HEADER = "x-trimtab-job-id"
"""A job's public id, in each of its attempts."""


def _fact(name: str) -> str:
    """Return the format of a value that the picker or `responses.lua` has noted."""
    return f"%DYNAMIC_METADATA({FACTS}:{name})%"


def reason_expression(*, otherwise: str) -> str:
    """Return the CEL expression for the cause of a failure. It evaluates to `otherwise` if a server has answered."""
    return (
        f"response.code_details in ['via_upstream', 'via_gateway'] ? {otherwise}"
        " : response.code_details == 'unkonwn_api_key' ? 'invalid_api_key'"  # Envoy's spelling
        " : response.code_details"
    )


FIELDS = {
    "time": "%START_TIME%",
    "request_id": "%REQ(x-request-id):200%",
    "job_id": f"%REQ({JOB_ID_HEADER}):400%",
    "trace_id": "%TRACE_ID%",
    "client": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%",
    "tenant": "%REQ(x-trimtab-tenant):200%",
    "method": "%REQ(:method)%",
    "path": "%PATH(NQ:PATH):400%",  # a query may hold a key or a prompt
    "status": "%RESPONSE_CODE%",
    "reason": f"%TYPED_CEL({reason_expression(otherwise='null')})%",
    "server_address": "%UPSTREAM_REMOTE_ADDRESS%",
    "attempts": "%UPSTREAM_REQUEST_ATTEMPT_COUNT%",
    "wait_ms": _fact("wait_ms"),
    "duration_ms": "%DURATION%",
    **{name: _fact(name) for name in ("policy", "model", "server", "ttft_ms", "waited_for", "chosen_by", "batch_size")},
    **{name: _fact(name) for name in ("input_tokens", "cached_tokens", "output_tokens")},
    **{name: _fact(name) for name in ("prefill_server", "prefill_status", "prefill_ms")},
}


class Metering(Feature):
    """Accepts the picker's description of each request, and reports the tokens of LLM responses back to it."""

    def edit(self, config: EnvoyConfig) -> None:
        """Add the metadata namespace and a gRPC access log."""
        target = {"log_name": USAGE_LOG, "grpc_service": {"envoy_grpc": {"cluster_name": "picker"}}}
        logger = extension(USAGE_LOG, "extensions.access_loggers.grpc.v3.HttpGrpcAccessLogConfig", common_config=target)
        matcher = {"filter": FACTS, "path": [{"key": "arrived_ms"}], "value": {"present_match": True}}
        is_metered = {"metadata_filter": {"matcher": matcher, "match_if_key_not_found": False}}
        is_ok = {"status_code_filter": {"comparison": {"op": "EQ", "value": {"default_value": 200}}}}
        logger["filter"] = {"and_filter": {"filters": [is_ok, is_metered]}}
        for manager in config.connection_managers:
            ext_proc = named(manager["http_filters"], EXT_PROC)["typed_config"]
            ext_proc["metadata_options"]["receiving_namespaces"]["untyped"].append(FACTS)
            manager.setdefault("access_log", []).append(logger)


@dataclass
class AccessLog(Feature):
    """Writes a line of JSON for each request to a file, or to `STDOUT`."""

    path: str
    flag = "--access-log"
    output = Output(
        failure_stats=r"filesystem\.(write|reopen)_failed",
        success_stats=r"filesystem\.write_completed",
        warning="cannot write the access log; check the disk and the file's permissions",
        recovery="the access log is written again",
    )

    def edit(self, config: EnvoyConfig) -> None:
        """Add the logger."""
        if self.path == STDOUT:
            logger = extension("requests", "extensions.access_loggers.stream.v3.StdoutAccessLog")
        else:
            logger = extension("requests", "extensions.access_loggers.file.v3.FileAccessLog", path=self.path)
        logger["typed_config"]["log_format"] = {"json_format": FIELDS}
        for manager in config.connection_managers:
            manager.setdefault("access_log", []).append(logger)

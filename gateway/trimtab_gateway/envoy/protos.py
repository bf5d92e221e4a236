"""The parts of Envoy's protocols and of gRPC's health check that the gateway uses, as protobuf messages.

Names and numbers are theirs. A field that is not named here is skipped when read.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from trimtab_gateway.grpc.stream import INTERNAL, GrpcError

MESSAGES = {
    # External processing: one request, message by message.
    "ProcessingRequest": "2 HttpHeaders request_headers, 3 HttpHeaders response_headers, 4 HttpBody request_body, 5 HttpBody response_body,"
    "6 HttpTrailers request_trailers, 7 HttpTrailers response_trailers, 8 Metadata metadata_context, 11 ProtocolConfiguration protocol_config",
    "HttpHeaders": "1 HeaderMap headers, 3 bool end_of_stream",
    "HeaderMap": "1 HeaderValue* headers",
    "HeaderValue": "1 string key, 2 string value, 3 bytes raw_value",
    "HttpBody": "1 bytes body, 2 bool end_of_stream, 3 bool end_of_stream_without_message, 4 bool grpc_message_compressed",
    "HttpTrailers": "1 HeaderMap trailers",
    "ProtocolConfiguration": "1 int32 request_body_mode, 2 int32 response_body_mode",
    "ProcessingResponse": "1 HeadersResponse request_headers, 2 HeadersResponse response_headers, 3 BodyResponse request_body,"
    "4 BodyResponse response_body, 5 TrailersResponse request_trailers, 6 TrailersResponse response_trailers,"
    "7 ImmediateResponse immediate_response, 8 Struct dynamic_metadata, 10 Duration override_message_timeout",
    "HeadersResponse": "1 CommonResponse response",
    "BodyResponse": "1 CommonResponse response",
    "TrailersResponse": "",
    "CommonResponse": "2 HeaderMutation header_mutation, 3 BodyMutation body_mutation",
    "HeaderMutation": "1 HeaderValueOption* set_headers",
    "HeaderValueOption": "1 HeaderValue header",
    "BodyMutation": "3 HttpBody streamed_response",  # the protocol has another name for it, with the same fields
    "ImmediateResponse": "1 HttpStatus status, 2 HeaderMutation headers, 3 bytes body",
    "HttpStatus": "1 int32 code",
    "Duration": "1 int64 seconds",
    # What a proxy knows of a request, by namespace. Maps are lists of entries.
    "Metadata": "1 MetadataEntry* filter_metadata",
    "MetadataEntry": "1 string key, 2 Struct value",
    "Struct": "1 StructEntry* fields",
    "StructEntry": "1 string key, 2 Value value",
    "Value": "3 string string_value, 5 Struct struct_value, 6 ListValue list_value",
    "ListValue": "1 Value* values",
    # Endpoint discovery.
    "DiscoveryRequest": "1 string version_info, 3 string* resource_names, 4 string type_url, 5 string response_nonce",
    "DiscoveryResponse": "1 string version_info, 2 Any* resources, 4 string type_url, 5 string nonce",
    "Any": "1 string type_url, 2 bytes value",
    "ClusterLoadAssignment": "1 string cluster_name, 2 LocalityLbEndpoints* endpoints",
    "LocalityLbEndpoints": "2 LbEndpoint* lb_endpoints",
    "LbEndpoint": "1 Endpoint endpoint",
    "Endpoint": "1 Address address",
    "Address": "1 SocketAddress socket_address, 3 EnvoyInternalAddress envoy_internal_address",
    "EnvoyInternalAddress": "1 string server_listener_name",
    "SocketAddress": "2 string address, 3 uint32 port_value",
    # The access log service.
    "StreamAccessLogsMessage": "2 HttpAccessLogEntries http_logs",
    "HttpAccessLogEntries": "1 HttpAccessLogEntry* log_entry",
    "HttpAccessLogEntry": "1 AccessLogCommon common_properties",
    "AccessLogCommon": "17 Metadata metadata",
    # Health.
    "HealthCheckRequest": "1 string service",
    "HealthCheckResponse": "1 int32 status",
}


def _classes() -> dict[str, Any]:
    file = FileDescriptorProto(name="gateway.proto", package="gateway", syntax="proto3")
    for name, listed in MESSAGES.items():
        message = file.message_type.add(name=name)
        for text in filter(None, listed.split(",")):
            number, kind, field = text.split()
            added = message.field.add(name=field, number=int(number), label=3 if kind.endswith("*") else 1)
            if (known := kind.strip("*")) in MESSAGES:
                added.type, added.type_name = FieldDescriptorProto.TYPE_MESSAGE, f".gateway.{known}"
            else:
                added.type = FieldDescriptorProto.Type.Value(f"TYPE_{known.upper()}")
    pool = DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return {name: GetMessageClass(pool.FindMessageTypeByName(f"gateway.{name}")) for name in MESSAGES}


_CLASSES = _classes()
ProcessingRequest = _CLASSES["ProcessingRequest"]
ProcessingResponse = _CLASSES["ProcessingResponse"]
StreamAccessLogsMessage = _CLASSES["StreamAccessLogsMessage"]
DiscoveryRequest = _CLASSES["DiscoveryRequest"]
DiscoveryResponse = _CLASSES["DiscoveryResponse"]
ClusterLoadAssignment = _CLASSES["ClusterLoadAssignment"]
HealthCheckRequest = _CLASSES["HealthCheckRequest"]
HealthCheckResponse = _CLASSES["HealthCheckResponse"]


def namespace_of(metadata: Any, namespace: str) -> dict[str, Any]:
    """Return the values in one namespace of a request's dynamic metadata."""
    for entry in metadata.filter_metadata:
        if entry.key == namespace:
            return {field.key: field.value for field in entry.value.fields}
    return {}


def parse_message(message_class: Any, data: bytes) -> Any:
    """A message of this class. Raises `GrpcError` if it is none."""
    try:
        return message_class.FromString(data)
    except DecodeError as error:
        raise GrpcError(INTERNAL, f"no {message_class.DESCRIPTOR.name}") from error

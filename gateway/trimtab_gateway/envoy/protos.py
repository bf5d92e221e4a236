"""The protobuf messages that the gateway exchanges with Envoy, generated from messages.proto, and their helpers."""

from google.protobuf.message import DecodeError, Message

from trimtab_gateway.envoy.messages_pb2 import (
    Address,
    ClusterLoadAssignment,
    DiscoveryRequest,
    DiscoveryResponse,
    FirstToken,
    HeaderMap,
    HeadersResponse,
    HealthCheckRequest,
    HealthCheckResponse,
    HttpAccessLogEntry,
    HttpHeaders,
    HttpStatus,
    ImmediateResponse,
    LbEndpoint,
    Metadata,
    ProcessingRequest,
    ProcessingResponse,
    ProtocolConfiguration,
    StreamAccessLogsMessage,
    UploadSize,
    Value,
)
from trimtab_gateway.grpc.stream import INTERNAL, GrpcError

__all__ = [
    "Address",
    "ClusterLoadAssignment",
    "DiscoveryRequest",
    "DiscoveryResponse",
    "FirstToken",
    "HeadersResponse",
    "HealthCheckRequest",
    "HealthCheckResponse",
    "HttpAccessLogEntry",
    "HttpHeaders",
    "HttpStatus",
    "ImmediateResponse",
    "LbEndpoint",
    "Metadata",
    "ProcessingRequest",
    "ProcessingResponse",
    "ProtocolConfiguration",
    "StreamAccessLogsMessage",
    "UploadSize",
    "Value",
    "header_map",
    "metadata_string",
    "namespace_of",
    "parse_message",
]


def namespace_of(metadata: Metadata, namespace: str) -> dict[str, Value]:
    """Return the values in one namespace of a request's dynamic metadata."""
    for entry in metadata.filter_metadata[:]:
        if entry.key == namespace:
            return {field.key: field.value for field in entry.value.fields[:]}
    return {}


def metadata_string(metadata: Metadata, namespace: str, key: str) -> str:
    """Return a string from a namespace of a request's dynamic metadata, or "" if it is absent."""
    for entry in metadata.filter_metadata[:]:
        if entry.key == namespace:
            for field in entry.value.fields[:]:
                if field.key == key:
                    return field.value.string_value
    return ""


def header_map(headers: HeaderMap) -> dict[str, str]:
    """Return the first value of each HTTP header or trailer, by its lower-case name."""
    pairs = headers.headers[::-1]  # a slice is built in C, and iterating protobuf's container ends with an exception
    return {header.key.lower(): header.raw_value.decode("latin-1") or header.value for header in pairs}


def parse_message[MessageT: Message](message_class: type[MessageT], data: bytes) -> MessageT:
    """Parse a serialized protobuf message. Raise `GrpcError` if it is malformed."""
    try:
        return message_class.FromString(data)
    except DecodeError as error:
        raise GrpcError(INTERNAL, f"invalid {message_class.DESCRIPTOR.name}") from error

"""A minimal remote-write client, which is the only way to load native histograms into a real Prometheus."""

import struct
import urllib.request
from functools import lru_cache

from support.eventually import PATIENCE_SECONDS


def varint(number):
    if 0 <= number <= 127:
        return number.to_bytes()
    out = bytearray()
    number &= (1 << 64) - 1
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes([*out, number])


def zigzag(number):
    return varint(number << 1 ^ number >> 63)


def field(number, value):
    """Texts and messages by length, floats as doubles, whole numbers as they are."""
    if isinstance(value, float):
        return varint(number << 3 | 1) + struct.pack("<d", value)
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    value = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(value)) + value


def histogram(count, total, bucket, at):
    """All observations in one bucket of schema 0, whose upper bound is 2 ** bucket; `at` in seconds."""
    span = varint(1 << 3) + zigzag(bucket) + field(2, 1)
    return b"".join(
        [
            field(1, count), field(3, total), varint(4 << 3) + zigzag(0), field(5, 1e-128), field(6, 0),
            field(11, span), field(12, zigzag(count)), field(15, round(at * 1000)),
        ]
    )  # fmt: skip


def sample(value, at):
    return field(1, float(value)) + field(2, round(at * 1000))


def staleness_marker(at):
    """Return the special NaN that Prometheus stores when a series is missing from a scrape."""
    return varint(1 << 3 | 1) + struct.pack("<Q", 0x7FF0000000000002) + field(2, round(at * 1000))


@lru_cache(maxsize=1024)
def encode_labels(pairs):
    """Encode a series' labels, which every scrape repeats."""
    return b"".join(field(1, field(1, name) + field(2, value)) for name, value in sorted(pairs))


def write(url, series):
    """Send (labels, samples, histograms) triples."""
    body = b""
    for labels, samples, histograms in series:
        named = encode_labels(tuple(labels.items()))
        kept = b"".join([*(field(2, one) for one in samples), *(field(4, one) for one in histograms)])
        body += field(1, named + kept)
    # Snappy, without compression: the length, then literals.
    parts = [body[i : i + 65536] for i in range(0, len(body), 65536)]
    packed = varint(len(body)) + b"".join(b"\xf4" + struct.pack("<H", len(part) - 1) + part for part in parts)
    headers = {
        "Content-Type": "application/x-protobuf",
        "Content-Encoding": "snappy",
        "X-Prometheus-Remote-Write-Version": "0.1.0",
    }
    request = urllib.request.Request(f"{url}/api/v1/write", packed, headers, method="POST")
    with urllib.request.urlopen(request, timeout=PATIENCE_SECONDS):
        pass

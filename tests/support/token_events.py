"""Server-sent events from before and after the end of a prefill, for the picker's scanner and for Envoy's."""

import json

_ECHO = json.dumps({"instructions": 'the delta\n\ndata: {"type": "x"}', "tools": [{"type": "function", "delta": 1}]})
EARLY = (
    ": data: a comment\n\n"
    "data:\n\n"
    'event: ping\ndata: {"type": "ping"}\n\n'
    f"event: response.created\r\ndata: {_ECHO}\r\n\r\n"
    f'data: {{"response": {_ECHO}, "type": "response.in_progress"}}\n\n'
).encode()
LONG_EARLY = b'event:response.created\ndata: {"instructions": "%s"}\n\n' % (b"delta " * 10_000)
TOKENS = {
    "role chunk": b'data: {"choices": [{"delta": {"role": "assistant"}}]}\n\n',
    "message_start": b'event: message_start\r\ndata: {"type": "message_start"}\r\n\r\n',
    "output item": b'event: response.output_item.added\ndata: {"type": "response.output_item.added"}\n\n',
    "text that names an early type": b"data: %s\n\n" % json.dumps({"text": '"type": "ping"'}).encode(),
}


def split(data, size):
    return [data[start : start + size] for start in range(0, len(data), size)]

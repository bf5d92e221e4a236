"""Requests that share a prompt prefix share hashes, in every API; a body that cannot be read never raises."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from trimtab.balancer.prompt import (
    BLOCK_ENDS,
    MAX_BODY_BYTES,
    MAX_CONTAINERS,
    MEDIA_BYTES,
    carries_prompt,
    read_prompt,
)
from trimtab.integrations.responses_api import ResponseIdScanner, creates_response, response_id_in_path

KEY = b"key"
SYSTEM = "You are a careful assistant. " * 200
QUESTION = "What does this contract say? " * 100
TOOLS = [{"type": "function", "function": {"name": "search", "description": "Searches the web. " * 100}}]


def chat(*texts, **fields):
    return {"model": "m", "messages": [{"role": "user", "content": text} for text in texts], **fields}


def read(request, **dump_options):
    return read_prompt(json.dumps(request, **dump_options).encode(), KEY)


def image(data, kind="openai"):
    return {
        "openai": {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}},
        "responses": {"type": "input_image", "image_url": f"data:image/png;base64,{data}"},
        "anthropic": {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}},
    }[kind]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(chat(SYSTEM), chat(SYSTEM, QUESTION), id="chat"),
        pytest.param({"prompt": SYSTEM}, {"prompt": SYSTEM + QUESTION}, id="completions"),
        pytest.param({"prompt": list(range(2000))}, {"prompt": list(range(3000))}, id="token ids"),
        pytest.param({"prompt": [SYSTEM]}, {"prompt": [SYSTEM + QUESTION]}, id="a batch of prompts"),
        pytest.param(
            {"input": "hi", "instructions": SYSTEM},
            {"instructions": SYSTEM, "input": [{"role": "user", "content": QUESTION}]},
            id="responses",
        ),
        pytest.param(
            chat("hi", system=[{"type": "text", "text": SYSTEM, "cache_control": {"type": "ephemeral", "ttl": "1h"}}]),
            chat(QUESTION, system=SYSTEM),
            id="anthropic, with cache_control moved",
        ),
        pytest.param(
            chat("hi", system=[{"type": "text", "text": "x-anthropic-billing-header: cch=1;"}, {"text": SYSTEM}]),
            chat(QUESTION, system=[{"type": "text", "text": "x-anthropic-billing-header: cch=2;"}, {"text": SYSTEM}]),
            id="anthropic, with a billing block",
        ),
        pytest.param(chat("hi", tools=TOOLS), chat(QUESTION, tools=TOOLS), id="tools after the messages"),
        pytest.param(chat([image("A" * 9999)]), chat([image("A" * 9999)], QUESTION), id="an image"),
    ],
)
def test_a_longer_request_begins_with_the_hashes_of_the_shorter_one(first, second):
    shorter, longer = read(first), read(second)
    assert shorter.hashes
    assert len(longer.hashes) > len(shorter.hashes)
    assert longer.hashes[: len(shorter.hashes)] == shorter.hashes


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(chat(SYSTEM, model="adapter"), id="model"),
        pytest.param(chat(SYSTEM, cache_salt="tenant"), id="cache_salt"),
        pytest.param(chat(SYSTEM, tools=TOOLS), id="tools"),
        pytest.param(chat("!" + SYSTEM), id="first character"),
        pytest.param(chat(SYSTEM, previous_response_id="resp_1"), id="a stored conversation before it"),
    ],
)
def test_requests_that_a_server_caches_apart_share_no_hash(other):
    assert not set(read(chat(SYSTEM)).hashes) & set(read(other).hashes)


def test_serialization_and_sampling_parameters_do_not_matter():
    request = chat("Grüße, 世界! " * 300, QUESTION)
    expected = read(request)
    assert read(request, ensure_ascii=False, indent=2, sort_keys=True) == expected
    assert read({"max_tokens": 7, "stream": True, "user": "u", **request}) == expected
    assert read_prompt(request, KEY) == expected


def test_hashes_depend_on_the_key():
    assert not set(read_prompt(SYSTEM, b"one").hashes) & set(read_prompt(SYSTEM, b"two").hashes)


@pytest.mark.parametrize("kind", ["openai", "responses", "anthropic"])
def test_an_image_has_a_fixed_size_and_is_told_apart_by_any_byte(kind):
    one, other = (read(chat([image(first + "A" * 500_000, kind)])) for first in "BC")
    assert one.size_bytes == pytest.approx(MEDIA_BYTES, abs=20)
    assert not set(one.hashes) & set(other.hashes)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b'{"messages": [{"role"', id="truncated"),
        pytest.param(b"\x1f\x8b\x08\x00\xff", id="gzip"),
        pytest.param(b'["prompt"]', id="not an object"),
        pytest.param(b'{"image": "cat"}', id="no prompt"),
        pytest.param(b'{"prompt": ' + b"[" * 100_000, id="nested deeply"),
        pytest.param(b'{"prompt": "%s"}' % (b"x" * MAX_BODY_BYTES), id="too large"),
        pytest.param(b'{"prompt": [%s[]]}' % (b"[]," * MAX_CONTAINERS), id="too many arrays"),
    ],
)
def test_an_unreadable_body_has_no_prompt(body):
    assert read_prompt(body, KEY) is None


FIELDS = st.sampled_from(
    [
        "model",
        "messages",
        "input",
        "prompt",
        "system",
        "instructions",
        "tools",
        "cache_salt",
        "previous_response_id",
        "type",
        "content",
        "text",
    ]
)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()) | st.just("x" * 1500)
VALUES = st.recursive(
    SCALARS | st.sampled_from(["image_url", "base64", "\ud800"]),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(FIELDS, inner, max_size=4),
    max_leaves=15,
)


def assert_consistent(prompt):
    if prompt is not None:
        assert len(prompt.hashes) == sum(end <= prompt.size_bytes for end in BLOCK_ENDS)
        assert " " not in "".join(prompt.hashes) + prompt.previous_response


@pytest.mark.slow
@given(st.dictionaries(FIELDS, VALUES, max_size=5))
@example({"prompt": [1, "a", -1, 2**70]})
@example({"messages": [{"type": ["image_url"]}, {"type": "base64", "text": {"text": 1}}]})
def test_any_json_object_is_read_without_an_exception(request_object):
    assert_consistent(read(request_object))


@given(st.data())
def test_any_corruption_of_a_body_is_read_without_an_exception(data):
    body = json.dumps(chat([image("AAAA"), {"type": "text", "text": "x" * 1100}], tools=[{"a": 1}])).encode()
    start = data.draw(st.integers(0, len(body)))
    corrupted = body[:start] + data.draw(st.binary(max_size=8)) + body[start + data.draw(st.integers(0, 8)) :]
    assert_consistent(read_prompt(corrupted, KEY))


@pytest.mark.parametrize(
    ("method", "path", "has_prompt", "creates", "response_id"),
    [
        ("POST", "/v1/chat/completions", True, False, None),
        ("POST", "/openai/v1/completions/?api-version=1", True, False, None),
        ("POST", "/v1/messages?beta=true", True, False, None),
        ("POST", "/v1/responses", True, True, None),
        ("POST", "/v1/embeddings", False, False, None),
        ("POST", "/v1/messages/count_tokens", False, False, None),
        ("GET", "/v1/chat/completions", False, False, None),
        ("GET", "/v1/responses/resp_a1?stream=true", False, False, "resp_a1"),
        ("POST", "/v1/responses/resp_a1/cancel", False, False, "resp_a1"),
        ("POST", "/v1/responses/input_tokens", False, False, None),
    ],
)
def test_paths_are_classified(method, path, has_prompt, creates, response_id):
    assert carries_prompt(method, path) == has_prompt
    assert creates_response(method, path) == creates
    assert response_id_in_path(path) == response_id


@given(st.integers(1, 40))
def test_a_response_id_is_found_once_wherever_the_body_is_split(size):
    body = json.dumps({"text": '"id": "resp_fake"', "item": {"id": "msg_1"}, "id": "resp_real", "x": {"id": "resp_2"}})
    scanner = ResponseIdScanner()
    found = [scanner.scan(body[start : start + size].encode()) for start in range(0, len(body), size)]
    assert list(filter(None, found)) == ["resp_real"]

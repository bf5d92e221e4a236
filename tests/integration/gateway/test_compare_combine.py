"""`trimtab compare --combine` with real Envoy, and mock servers whose results may depend on the list."""

import json
import os
import subprocess
import threading
import time
from random import Random

import pytest
from support.eventually import PATIENCE_SECONDS
from support.pages import shown

from lab.mocks.mock_server import MockServer, Reply
from lab.serve import TRIMTAB

CALL_SECONDS = 0.02


def average(tokens):
    return [sum(column) / len(tokens) for column in zip(*tokens, strict=True)]


def embed_soundly(inputs):
    return list(map(average, inputs))


def embed_with_one_scale(inputs):
    """Quantise to 3 bits by the list's largest value."""
    step = max(abs(value) for tokens in inputs for token in tokens for value in token) / 3
    return [average([[round(value / step) * step for value in token] for token in tokens]) for tokens in inputs]


def embed_without_mask(inputs):
    longest = max(map(len, inputs))
    return [average(tokens + [encode("[PAD]")] * (longest - len(tokens))) for tokens in inputs]


def encode(word):
    random = Random(word)
    return [random.gauss(0, 1) for _ in range(4)]


def serve(embed):
    device = threading.Lock()

    def respond(call):
        if call.method == "GET":
            return Reply(status=200 if call.path == "/health" else 404)
        texts = json.loads(call.body)["input"]
        with device:
            time.sleep(CALL_SECONDS)
        inputs = [list(map(encode, text.split())) for text in ([texts] if isinstance(texts, str) else texts)]
        data = [{"index": index, "embedding": vector} for index, vector in enumerate(embed(inputs))]
        return Reply(json.dumps({"data": data}).encode())

    return MockServer(respond)


@pytest.mark.parametrize(
    ("embed", "path", "changes_results"),
    [
        pytest.param(embed_soundly, "/v1/embeddings", False, id="sound"),
        pytest.param(embed_with_one_scale, "/v1/embeddings", True, id="one scale for the list"),
        pytest.param(embed_without_mask, "/v1/embeddings", True, id="padding without the mask"),
        pytest.param(embed_soundly, "/unknown", None, id="a route without a rule"),
    ],
)
def test_a_server_whose_results_depend_on_the_list_is_exposed(tmp_path, embed, path, changes_results):
    texts = [" ".join(f"w{number}.{word}" for word in range(2 + number % 4)) for number in range(40)]
    lines = [json.dumps({"url": path, "body": {"input": text}}) for text in texts]
    (tmp_path / "requests.jsonl").write_text("\n".join(lines))
    (documented,) = [command for command in shown("docs/combine.md") if command.startswith("trimtab compare ")]
    with serve(embed) as server:
        flags = [*documented.split()[4:], "--duration=1s", "--concurrency=12", "-ojson"]
        out = subprocess.check_output(
            [*TRIMTAB, "compare", server.url, *flags],
            cwd=tmp_path,
            env=os.environ | {"OPENAI_API_KEY": ""},
            timeout=PATIENCE_SECONDS,
        )
    advice = json.loads(out)["combine"]
    assert advice["combined_requests"] or changes_results is not False
    assert ("no request was combined" in advice["reason"]) == (changes_results is None)
    assert ("changes the results" in advice["reason"]) == bool(changes_results)
    assert advice["largest_difference"] == 0 or changes_results is not False

"""A job's response is judged by the other pages of its server."""

from support.eventually import eventually

from lab.mocks.mock_server import MockServer, Reply

OFFLINE = b"<html>This endpoint is offline.</html>"
RESULT = b"<html>A red fox</html>"


def test_a_tunnels_page_is_no_result_but_a_models_html_is(serve, stack):
    tunnel = []

    def answer(call):
        if tunnel:
            return Reply(OFFLINE, content_type="text/html")
        return Reply(RESULT, content_type="text/html") if call.method == "POST" else Reply(b"", 404)

    client = serve(stack.enter_context(MockServer(answer)).url)
    first = client.wait(client.submit(json={}))
    assert (first["status"], first["attempts"]) == ("succeeded", 1)
    tunnel.append(True)
    job = client.submit(json={})
    assert "tunnel" in eventually(lambda: client.status(job)["last_error"])
    tunnel.clear()
    assert client.result(job).content == RESULT


def test_a_404_is_final_if_the_openapi_document_lacks_the_route(serve, stack):
    def answer(call):
        document = b'{"info": {"title": "app"}, "paths": {"/predict": {"post": {}}}}'
        return Reply(document) if call.path == "/openapi.json" else Reply(b'{"detail": "Not Found"}', 404)

    client = serve(stack.enter_context(MockServer(answer)).url)
    mistyped = client.wait(client.submit("/predcit", json={}))
    assert (mistyped["status"], mistyped["attempts"]) == ("failed", 1)
    listed = client.submit("/predict", json={})
    eventually(lambda: client.status(listed)["attempts"] > 1)

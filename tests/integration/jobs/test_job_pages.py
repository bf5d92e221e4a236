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

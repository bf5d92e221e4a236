"""A mock of RabbitMQ's management API, whose answers have the format of RabbitMQ 4.2."""

import json
from base64 import b64encode
from urllib.parse import quote, unquote, urlsplit

from lab.mocks.mock_server import MockServer, Reply

PASSWORD = "p@ss/wörd"


def as_json(value, status=200):
    return Reply(json.dumps(value).encode(), status)


class MockManagementApi(MockServer):
    """`queues` holds the answers by virtual host and name. `override` may answer every call instead."""

    def __init__(self):
        super().__init__(self._answer)
        self.queues = {}
        self.calls = []
        self.override = None

    def put(self, name, ready=0, unacknowledged=0, *, ack=0, vhost="/", **fields):
        counts = {"messages_ready": ready, "messages_unacknowledged": unacknowledged, "message_stats": {"ack": ack}}
        self.queues[vhost, name] = {"name": name, "type": "classic", "state": "running"} | counts | fields

    def login_url(self, path="", scheme="http"):
        return f"{scheme}://monitor:{quote(PASSWORD, safe='')}@{self.address}{path}"

    def _answer(self, call):
        self.calls.append(call)
        if self.override is not None:
            return self.override(call)
        if call.headers["Authorization"] != f"Basic {b64encode(f'monitor:{PASSWORD}'.encode()).decode()}":
            return as_json({"error": "not_authorized", "reason": "Not_Authorized"}, 401)
        match [unquote(part) for part in urlsplit(call.path).path.split("/")[1:]]:
            case ["api", "queues"]:
                return as_json({"items": [{"name": name, "vhost": vhost} for vhost, name in self.queues]})
            case ["api", "queues", vhost, name] if (vhost, name) in self.queues:
                return as_json(self.queues[vhost, name])
        return as_json({"error": "Object Not Found", "reason": "Not Found"}, 404)

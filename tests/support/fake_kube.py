"""In-process fakes of `KubeApi`. For real HTTP, use `ScriptedApi` or the emulator."""

import copy

from trimtab_common.errors import Conflict, NotFound


class StubKube:
    """Answers reads by path, and records all calls. An answer that is an exception is raised.

    Args:
        default: returns the answer for any other path. Without it, that is an empty list.
    """

    def __init__(self, answers=(), default=lambda _path: {"items": []}):
        self.answers = dict(answers)
        self.asked = []
        self.created = []
        self._default = default

    def get(self, path, *, query=None, **_):
        self.asked.append((path, dict(query or {})))
        answer = self.answers[path] if path in self.answers else self._default(path)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def create(self, _path, body, **_):
        self.created.append(body)


class LeaseStore:
    """One Lease, with the API server's optimistic concurrency. `meanwhile` is called once, before the next write."""

    def __init__(self):
        self.lease = None
        self.meanwhile = None
        self._version = 0

    def get(self, _path, **_):
        if self.lease is None:
            raise NotFound("Kubernetes", "no such Lease")
        return copy.deepcopy(self.lease)

    def create(self, _path, body, **_):
        meanwhile, self.meanwhile = self.meanwhile, None
        if meanwhile:
            meanwhile()
        stored = self.lease or {"metadata": {}}
        if body["metadata"].get("resourceVersion") != stored["metadata"].get("resourceVersion"):
            raise Conflict("Kubernetes", "the object has been modified")
        self.store(body)

    replace = create

    def store(self, lease):
        """Write the Lease unconditionally."""
        self._version += 1
        self.lease = copy.deepcopy(lease)
        self.lease["metadata"]["resourceVersion"] = str(self._version)

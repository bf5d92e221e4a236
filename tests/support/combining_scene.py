"""A service that combines requests, behind a played Envoy."""

import asyncio
import json

from support.played_envoy import number_of

from trimtab.contract import GatewaySettings
from trimtab_gateway.pool.client import TIMED_OUT, NoAnswer, Response
from trimtab_gateway.scheduling.metrics import metrics_of

EMBED = "POST /v1/embeddings"


def answer(outputs, **fields):
    return Response(200, {}, json.dumps({"data": [{"embedding": each} for each in outputs]}).encode(), **fields)


class Scene:
    """A service with one slot on each server. A call takes `seconds(texts)`, and a list returns `respond(texts)`."""

    def __init__(self, envoy, servers=(1,), respond=answer, **settings):
        self.envoy = envoy
        self.calls = []
        self.checks = []
        self.timeouts = []
        self.respond = respond
        self.respond_on = {}  # by the number of a server
        self.seconds_on = {}
        self.callees = []
        self.respond_alone = answer
        self.seconds = lambda _: 1.0
        envoy.pools.shared.call_sender = self._send
        self.service = envoy.add(servers=servers, settings=GatewaySettings(slots=1, combine=True, **settings))

    async def _send(self, server, _target, _headers, body, timeout_seconds):
        texts = json.loads(body)["input"]
        is_check = isinstance(texts, str)
        (self.checks if is_check else self.calls).append(texts)
        self.timeouts.append(timeout_seconds)
        if not is_check:
            self.callees.append(number_of(server))
        texts = [texts] if is_check else texts
        seconds = self.seconds_on.get(number_of(server), self.seconds)(texts)
        await asyncio.sleep(min(seconds, timeout_seconds))
        if seconds > timeout_seconds:
            raise NoAnswer(TIMED_OUT)
        return self.respond_alone(texts) if is_check else self.respond_on.get(number_of(server), self.respond)(texts)

    @property
    def sizes(self):
        return list(map(len, self.calls))

    @property
    def problems(self):
        return " ".join(each for each in self.service.describe()[1] if "ranking" not in each)

    @property
    def metrics(self):
        return metrics_of(self.service.pool.servers[0])

    async def start(self, *texts, fields=lambda _: {}, headers=lambda _: {}):
        exchanges = []
        for text in texts:
            exchanges.append(self.envoy.start(EMBED, {"input": text} | fields(text), **headers(text)))
            await asyncio.sleep(0.001)
        await self.admit()
        return exchanges

    async def admit(self, seconds=0.1):
        self.envoy.admit()
        await asyncio.sleep(seconds)

    async def serve(self, count, status=200, **options):
        """Answer this many simultaneous requests, and return how many got a share. No share may be wrong."""
        texts = [f"text {number:04}" for number in range(count)]
        waiting = dict(zip(await self.start(*texts, **options), texts, strict=True))
        shares = 0
        ends_at = self.envoy.clock.monotonic() + 10 * count
        while waiting:
            assert self.envoy.clock.monotonic() < ends_at, [each.error for each in waiting]
            for exchange in [each for each in waiting if each.server or each.answers]:
                text = waiting.pop(exchange)
                if exchange.answers:
                    assert exchange.answers == [{"data": [{"embedding": text}]}]
                    exchange.end()
                    shares += 1
                else:
                    await asyncio.sleep(self.seconds([text]))
                    exchange.respond({}, status).end()
            await self.admit(0.5)
        return shares

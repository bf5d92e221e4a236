"""Measure how much a request's result changes when it is combined with others. This module is pure."""

from collections.abc import Sequence
from typing import Any

from trimtab_gateway.combining.comparison import decode_embedding, measure_difference
from trimtab_gateway.combining.response import find_outputs
from trimtab_gateway.commands.compare.player import Request, Send
from trimtab_gateway.commands.compare.responses import Result, parse_json
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.profiles.patterns import normalize


class Differences:
    """Compares each response with the first one that the same request got alone.

    Attributes:
        compared: the responses through the gateway that have been compared.
        largest: their largest difference; None before the first.
        largest_line: the line of the file that had it.
        largest_alone: the largest difference between two responses to a request that went alone both times.
    """

    def __init__(self, rules: Sequence[CombineRule]) -> None:
        self._rules = rules
        self._references: dict[int, Any] = {}
        self._alone: list[tuple[Request, bytes]] = []
        self._combined: list[tuple[Request, bytes]] = []
        self.compared = 0
        self.largest: float | None = None
        self.largest_line: int | None = None
        self.largest_alone: float | None = None

    def record(self, send: Send, *, is_combined: bool) -> Send:
        """Return a sender that keeps the successful responses until `update`."""

        async def send_and_record(request: Request) -> Result:
            result = await send(request)
            if not result.failure:
                (self._combined if is_combined else self._alone).append((request, result.body))
            result.body = b""  # a result is kept until the end of the run
            return result

        return send_and_record

    def update(self) -> None:
        """Compare the recorded responses. Call it between rounds, so that it slows neither side."""
        for request, body in self._alone:
            outputs = self._read_outputs(request, body)
            if request.line in self._references:
                difference = measure_difference(self._references[request.line], outputs)
                self.largest_alone = max(self.largest_alone or 0.0, difference)
            elif outputs is not None:
                self._references[request.line] = outputs
        for request, body in self._combined:
            if request.line in self._references:
                self._compare(request, body)
        # Only a round that came before its counterpart can still get references.
        self._combined = [each for each in self._combined if not self._alone and each[0].line not in self._references]
        self._alone = []

    def _compare(self, request: Request, body: bytes) -> None:
        difference = measure_difference(self._references[request.line], self._read_outputs(request, body))
        self.compared += 1
        if self.largest is None or difference > self.largest:
            self.largest = difference
            self.largest_line = request.line

    def _read_outputs(self, request: Request, body: bytes) -> list[Any] | None:
        """Return a response's outputs, without its ids, counts and durations; None if no rule finds any."""
        path = normalize(request.path)
        document = parse_json(body)
        for rule in self._rules:
            outputs = find_outputs(document, rule)
            if outputs is not None and rule.matches(path):
                return list(map(decode_embedding, outputs))
        return None

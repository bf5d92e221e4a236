"""The picker's handler, with the test in the roles of the bundled Envoy and the servers. No time passes by itself."""

import json
from base64 import b64encode

from support.ext_proc import ProxyPeer, header_list
from support.gateway_pools import Pools, number_of

from trimtab_gateway.envoy import upload_size
from trimtab_gateway.envoy.protos import ProcessingRequest, UploadSize
from trimtab_gateway.envoy.proxy import FIRST_ATTEMPT, IS_COMPLETE, REPORTS_ACTIVITY, SERVED, UPLOAD_NAMESPACE
from trimtab_gateway.envoy.replies import DESTINATION, FACTS
from trimtab_gateway.stages import ext_proc


class PlayedEnvoy(ProxyPeer):
    def __init__(self, clock, *, routes_by_model=False, **options):
        self.clock = clock
        self.pools = Pools(clock, has_authenticated_tenants=True, **options)
        super().__init__(clock, self.pools.shared)
        self.pools.shared.routes_by_model = routes_by_model
        self.pools.shared.fallback = options.get("fallback", ())
        self.pools.directory = self.directory
        self._last_stream = -1
        self.grant_window(1 << 30)
        self.set_stream_window(1 << 30)

    def add(self, profile="http", servers=(1, 2, 3), name="app", **settings):
        """Add a service whose servers have been recognised."""
        service = self.pools.add(name)
        self.set_servers(service, profile, servers, **settings)
        return service

    def set_servers(self, service, profile, servers, **settings):
        profile = self.pools.shared.profiles[profile]
        self.pools.publish(service, servers, lists_models=profile.lists_models, **settings)
        for endpoint in service.pool.members.by_endpoint:
            service.pool.models.record_profile(endpoint, profile)

    def start(self, line, body=None, **headers):
        """Send `METHOD TARGET` with any JSON body, and headers with underscores for hyphens.

        With `upload_id`, the body is still arriving.
        """
        self._last_stream += 2
        self.start_call(self._last_stream, ext_proc.PATH, ends=False)
        return Exchange(self, self._last_stream, line, body, headers)

    def report_upload(self, upload_id, *, is_complete=True):
        self._last_stream += 2
        self.start_call(self._last_stream, upload_size.PATH, ends=False)
        self.send(UploadSize(upload_id=upload_id, is_complete=is_complete), self._last_stream)
        self.reset(self._last_stream)

    def admit(self):
        """Run one round of admission in each service."""
        for queue in (service.hold_queue for service in self.directory.all_services):
            claims = queue.start_round()
            queue.settle(claims, queue.grant_locally(claims), self.clock.monotonic())

    def call(self, line, body=None, answer=None, *, seconds=0.0, **headers):
        """Send a request, and have its server answer with this JSON."""
        exchange = self.start(line, body, **headers)
        self.clock.advance(seconds)
        return exchange.respond(answer).end() if exchange.server else exchange.end()


class Exchange:
    def __init__(self, envoy, stream, line, body, headers):
        self._envoy = envoy
        self._stream = stream
        method, target = line.split()
        data, described = as_json(body)
        fields = {
            ":method": method,
            ":path": target,
            **described,
            **{k.replace("_", "-"): v for k, v in headers.items()},
        }
        is_complete = not (data or fields.pop("upgrade", ""))
        upload_id = fields.pop("upload-id", "")
        head = {**header_list(fields), "end_of_stream": is_complete}
        message = ProcessingRequest(request_headers=head, protocol_config={})
        if envoy.pools.shared.call_sender:
            metadata = message.metadata_context.filter_metadata.add(key=UPLOAD_NAMESPACE).value.fields
            lines = "\n".join(f"{name}:{value}" for name, value in fields.items()).encode()
            for key, value in (("headers", lines), ("body", data)):
                metadata.add(key=key).value.string_value = b64encode(value).decode()
        if upload_id:
            metadata = message.metadata_context.filter_metadata.add(key=UPLOAD_NAMESPACE).value.fields
            metadata.add(key="id").value.string_value = upload_id
            metadata.add(key="reports_end")
        envoy.send(message, stream)
        self.was_request_read = any(reply.mode_override.request_body_mode for reply in self._replies())
        if self.was_request_read:
            self._send(request_body={"body": data, "end_of_stream": True})

    def _send(self, **fields):
        self._envoy.send(ProcessingRequest(**fields), self._stream)

    def _replies(self):
        return self._envoy.replies(self._stream)

    @property
    def routing(self):
        """The metadata by which Envoy routes the request; None while it waits, or if the gateway has answered."""
        namespaces = (
            each.dynamic_metadata["envoy.lb"] for each in self._replies() if "envoy.lb" in each.dynamic_metadata
        )
        return next((dict(each) for each in namespaces if "trimtab-request" in each), None)

    @property
    def facts(self):
        """What Envoy has been told for its access log."""
        parts = (dict(each.dynamic_metadata[FACTS]) for each in self._replies() if FACTS in each.dynamic_metadata)
        return {name: value for part in parts for name, value in part.items()}

    @property
    def server(self):
        return self.routing and number_of(self.routing[DESTINATION])

    @property
    def error(self):
        """The code of the gateway's own answer, if it has given one."""
        bodies = (each.immediate_response.body for each in self._replies() if each.HasField("immediate_response"))
        return next((json.loads(body)["error"]["code"] for body in bodies), None)

    @property
    def answers(self):
        """The documents with which the gateway has answered."""
        replies = (each for each in self._replies() if each.HasField("immediate_response"))
        return [json.loads(each.immediate_response.body) for each in replies]

    @property
    def cookie(self):
        options = (o for each in self._replies() for o in each.response_headers.response.header_mutation.set_headers)
        return next(
            (o.header.raw_value.decode().partition(";")[0] for o in options if o.header.key == "set-cookie"), ""
        )

    def respond(
        self,
        body=None,
        status=200,
        headers=None,
        *,
        chunks=None,
        served_by=None,
        first_attempt="",
        reports_activity=False,
        is_complete=False,
    ):
        data, described = as_json(body)
        fields = {":status": str(status), **described, **(headers or {})}
        if first_attempt:
            fields["x-envoy-attempt-count"] = "2"
        message = ProcessingRequest(response_headers={**header_list(fields), "end_of_stream": not (data or chunks)})
        metadata = message.metadata_context.filter_metadata.add(key="envoy.lb").value.fields
        metadata.add(key=FIRST_ATTEMPT).value.string_value = first_attempt
        metadata.add(key=REPORTS_ACTIVITY).value.string_value = "yes" if reports_activity else ""
        metadata.add(key=IS_COMPLETE).value.string_value = "yes" if is_complete else ""
        served = metadata.add(key=SERVED)
        served.value.string_value = f"127.0.0.{served_by or self.server}:8000"
        self._envoy.send(message, self._stream)
        self.was_response_read = bool(self._replies()[-1].mode_override.response_body_mode)
        parts = (chunks or [data]) if self.was_response_read else []
        for count, part in enumerate(parts, 1):
            self._send(response_body={"body": part, "end_of_stream": count == len(parts)})
        return self

    def end(self):
        self._envoy.reset(self._stream)
        return self


def as_json(document):
    if document is None:
        return b"", {}
    data = document if isinstance(document, bytes) else json.dumps(document).encode()
    return data, {"content-type": "application/json", "content-length": str(len(data))}

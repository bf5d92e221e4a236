"""Answers a request for the models in memory, such as `ollama ps`, for all servers instead of one."""

import asyncio
from http import HTTPStatus

from trimtab_gateway.engines.readers.parsing import read_entries
from trimtab_gateway.pool.model_client import ModelClient, ModelListError
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.profiles.profile import ModelCard
from trimtab_gateway.request.answer import Answer
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.service import Service

LOADED_MODELS_PATH = "/api/ps"


def servers_to_ask(service: Service, request: Request) -> list[Server]:
    """Return the servers that have this list, if the request asks for it."""
    if request.path != LOADED_MODELS_PATH or request.method != "GET":
        return []
    pool = service.pool
    up = (server for server in pool.servers if server.tier < Tier.DOWN)
    return [server for server in up if pool.models.profile_of(server.endpoint).poll_path == LOADED_MODELS_PATH]


async def list_loaded_models(servers: list[Server], client: ModelClient) -> Answer:
    """Build the list, with one entry for each server that has a model. Servers that do not answer are counted."""
    unanswered = []

    async def read(server: Server) -> list[ModelCard]:
        """Return one server's entries."""
        try:
            entries = read_entries(await client.read_page(server.upstream, LOADED_MODELS_PATH), "models", "name")
        except ModelListError:
            entries = None
        if entries is None:
            unanswered.append(server.endpoint)
        return list((entries or {}).values())

    lists = await asyncio.gather(*map(read, servers))
    models = sorted((entry for entries in lists for entry in entries), key=lambda entry: entry["name"])
    return Answer(HTTPStatus.OK, {"models": models, **({"unanswered": len(unanswered)} if unanswered else {})})

"""The schema of a profile's file. The descriptions become the reference page and the JSON Schema."""

import re
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, PositiveInt, model_validator

from trimtab_common.policy.base import DNS_NAME, Section
from trimtab_gateway.profiles.combine_rules import DEFAULT_SHARED_KEYS
from trimtab_gateway.profiles.outcome import PLACEHOLDER
from trimtab_gateway.profiles.patterns import RoutePattern


def _check_route(text: str) -> str:
    RoutePattern(text)
    return text


def _check_post(text: str) -> str:
    if "POST" not in RoutePattern(text).methods:
        raise ValueError("only POST requests are combined")
    return text


def _check_path(text: str) -> str:
    if not re.fullmatch(r"/[!-~]*", text):
        raise ValueError("expected a path that begins with / and has no spaces, such as /health")
    return text


def _check_regex(text: str) -> str:
    try:
        re.compile(text)
        re.compile(text.encode())
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"invalid regular expression: {error}") from error
    return text


def _check_one_group(text: str) -> str:
    if re.compile(text).groups != 1:
        raise ValueError("expected exactly one group in parentheses, around the file's name")
    return text


_ANY_CASE = BeforeValidator(lambda value: value.strip().lower() if isinstance(value, str) else value)
_ONE_OR_MORE = BeforeValidator(lambda value: value if isinstance(value, list) else [value])

Name = Annotated[str, Field(pattern=DNS_NAME, max_length=63), _ANY_CASE]
Names = Annotated[list[str], _ONE_OR_MORE]
Values = Annotated[list[str | bool | int], _ONE_OR_MORE]
PagePath = Annotated[str, AfterValidator(_check_path)]
Regex = Annotated[str, Field(max_length=500), AfterValidator(_check_regex)]
RouteText = Annotated[str, Field(max_length=300), AfterValidator(_check_route)]
PostRoute = Annotated[RouteText, AfterValidator(_check_post)]
Key = Annotated[str, Field(pattern=r"^[^.\s]+(\.[^.\s]+)*$")]


class ModelTest(Section):
    """A test for an entry of `GET /v1/models`."""

    owner: str | None = Field(None, min_length=1, description="Its `owned_by`.")
    has: str | None = Field(None, min_length=1, description="A field that it has.")
    nameContains: str | None = Field(None, min_length=1, description="A part of its name.")


class Page(Section):
    """A page that answers a GET with status 200."""

    path: PagePath = Field(description="The page's path.")
    matches: Regex | None = Field(None, description="A regular expression that is found in the page.")


class Signature(Page):
    """A page that only this kind of server has."""

    ifModels: ModelTest | None = Field(None, description="Read the page only if all listed models pass this test.")


class Recognise(Section):
    """How the gateway recognises the server."""

    model: ModelTest | None = Field(None, description="By one of its models. This needs `extends: openai`.")
    pages: Annotated[list[Signature], _ONE_OR_MORE] = Field([], description="By any of these pages.")


class Load(Section):
    """A page that reports the server's load, and does not wake it."""

    path: PagePath = Field(description="The page's path.")
    format: Annotated[Literal["json", "prometheus", "vllm", "sglang", "ollama", "llama-cpp-router"], _ANY_CASE] = Field(
        "json", description="With `json`, the next fields are keys such as `queue.size`. With `prometheus`, gauges."
    )
    running: str | None = Field(None, description="The requests or tasks that run.")
    waiting: str | None = Field(None, description="Those that wait.")
    unfinished: str | None = Field(None, description="Both together, in place of `running` and `waiting`.")
    slots: str | PositiveInt | None = Field(
        None, description="The most that run at once. Unless it is an LLM, also a number."
    )
    kvCacheUsage: str | None = Field(None, description="The used part of the KV cache, from 0 to 1.")
    busy: Regex | None = Field(
        None, description="For a server without a queue: found in the page while it refuses work."
    )

    @model_validator(mode="after")
    def _check_values(self) -> Self:
        if self.unfinished and (self.running or self.waiting):
            raise ValueError("unfinished includes running and waiting; remove those, or unfinished")
        values = (self.running, self.waiting, self.unfinished, self.slots, self.busy)
        if self.format in ("json", "prometheus") and not any(value and isinstance(value, str) for value in values):
            raise ValueError("name a value to read: running, waiting, unfinished, slots or busy")
        return self


class Listing(Section):
    """The server's own list of models, whose entries have a `name`."""

    route: RouteText = Field(description="Its method and path.")
    field: str | None = Field(None, description="The field that holds the entries, unless the response is the list.")
    where: dict[str, str] = Field({}, description="The values with which an entry can answer requests.")


class Models(Section):
    """The server's models. A request names one in `model`, or where its route has `{model}`."""

    listing: Listing | None = Field(None, description="Its own list of models, which the gateway merges.")
    aliases: Annotated[Literal["none", "adapter", "listed", "tag"], _ANY_CASE] = Field(
        "none", description="Other names of a model: `BASE:adapter`, its listed `aliases`, or one without `:latest`."
    )
    acceptsAnyName: bool = Field(False, description="Whether it answers a request with any model name, or none.")
    swaps: bool = Field(False, description="Whether it lists a library of models, and loads them on demand.")


class Cache(Section):
    """How an LLM server caches prompts. The defaults describe vLLM and SGLang."""

    sharedPrefixes: bool = Field(
        True, description="Whether concurrent requests share a cached prefix. If false, each slot holds its own copy."
    )
    sharedContext: bool = Field(
        False, description="Without `sharedPrefixes`: whether all slots' prompts must fit into one context length."
    )
    onlyInSlots: bool = Field(
        False, description="Without `sharedPrefixes`: whether a prompt is lost when another one takes its slot."
    )


class State(Section):
    """What one server holds between requests. A name is a placeholder, a query parameter or a top-level JSON field."""

    ids: Names = Field([], description="The names under which a request has an id that a server has issued.")
    clientIds: Names = Field([], description="The names of session ids that the client chooses.")
    cookie: bool = Field(
        False,
        description="Whether a cookie keeps a client on its server. With `clientIds` or `files`, listed routes set it.",
    )
    files: Annotated[Regex, AfterValidator(_check_one_group)] | None = Field(
        None, description="A regular expression whose group is a file's name, in a URL or a body."
    )
    filesCollide: bool = Field(False, description="Whether two servers may give different files the same name.")
    mayBeShared: bool = Field(False, description="Whether another server may know an id whose holder is gone.")


class Prompt(Section):
    """Where an LLM's own route has its prompt, for cache-aware routing."""

    fields: Names = Field(description="The fields that make up the prompt, in the order in which the model reads them.")
    outputLimit: str = Field("max_tokens", description="The key of the limit of output tokens.")
    streamsByDefault: bool = Field(False, description="Whether a request without `stream` is streamed.")
    ignoresRank: bool = Field(False, description="Whether the route ignores `X-Data-Parallel-Rank`.")


class Outcome(Section):
    """Where JSON with a 2xx status shows whether a job's work was done."""

    path: PagePath | None = Field(
        None,
        description="A task's status page, such as `/renders/{id}`, with a name from `issues`. "
        "Without it, the response itself is read.",
    )
    field: str = Field(
        min_length=1, description="The key of the state, such as `task.state`. A part may be an index, or `{id}`."
    )
    succeeded: Values = Field([], description="With `path`: the states of a task that is done.")
    failed: Values = Field(
        [], description="The states of a failure. Without `path`, the default is any but null, false, 0 or empty."
    )
    cancelled: Values = Field([], description="The states with which the job fails, and is not retried.")
    error: str | None = Field(None, description="The key of the error message.")
    queuePath: PagePath | None = Field(
        None, description="A page with the ids of all unfinished tasks, if `path` shows only those that have ended."
    )

    @model_validator(mode="after")
    def _check_task(self) -> Self:
        if not self.path and (self.succeeded or self.queuePath):
            raise ValueError("succeeded and queuePath apply only to a task; add the path of its status page")
        if self.path and not (self.succeeded and self.failed):
            raise ValueError("name the states that end a task, in both succeeded and failed")
        return self


class RouteGroup(Section):
    """Routes that the gateway treats alike."""

    route_class: Annotated[Literal["inference", "cheap", "listing", "command"], _ANY_CASE] = Field(
        alias="class", description="Only `inference` takes a slot. A `listing` or `command` needs the grant `admin`."
    )
    match: Annotated[list[RouteText], Field(min_length=1), _ONE_OR_MORE] = Field(
        description="Methods and paths. A command also covers the paths below it."
    )
    repeatable: bool = Field(
        False,
        description="Whether a request may run twice, and so is retried after a reset connection, a 500 or a 503.",
    )
    refusesBeforeWork: bool = Field(
        False, description="Whether status 503 always precedes the work, so that the request is retried after it."
    )
    stateField: str | None = Field(
        None,
        pattern=r"^[A-Za-z0-9_-]+$",
        description="A JSON key, at any depth, with which a request is not repeatable.",
    )
    fullDuplex: bool = Field(
        False, description="Whether the server answers while it reads, so that an upload is routed at its first byte."
    )
    issues: Names = Field([], description="The top-level fields of the JSON response that hold a new id.")
    issuesFiles: bool = Field(False, description="Whether the response names files of the server.")
    startsTask: bool = Field(False, description="Whether the work goes on after the response. Status 202 implies it.")
    outcome: Outcome | None = Field(None, description="How a job's failure, or the end of its task, is read.")
    awaitsTask: bool = Field(False, description="Whether a cheap response stays open while a task runs, so is load.")
    session: bool = Field(True, description="If false, a request that names no session is balanced, and gets none.")
    byAddress: bool = Field(False, description="Whether a client without a session gets the server of its address.")
    usesModel: bool = Field(True, description="If false, a key that is limited to models need not name one.")
    modelField: str | None = Field(
        None,
        pattern=r"^[^.\s]+(\.[^.\s]+)*$",
        description="The key that names the model to load, such as `settings.checkpoint`, if it is not `model`.",
    )
    prompt: Prompt | None = Field(None, description="Where the body has its prompt.")
    fleet: Annotated[Literal["one", "refuse", "repeat"], _ANY_CASE] = Field(
        "one",
        description="With several servers, a command goes to one, is refused, or is repeated on all without body.",
    )
    clearsPrefixCache: bool = Field(False, description="Whether a repeated command empties the prefix cache.")
    onAnyServer: bool = Field(False, description="Whether the routes are cheap, or need `admin`, on all other servers.")

    @model_validator(mode="after")
    def _check_class(self) -> Self:
        if self.fleet != "one" and self.route_class != "command":
            raise ValueError("fleet applies only to the class command")
        if self.modelField and (self.route_class != "inference" or self.prompt):
            raise ValueError("modelField applies only to the class inference, and not to a route with a prompt")
        if self.repeatable and (self.route_class == "command" or self.startsTask):
            raise ValueError("repeatable does not apply to the class command, or to a route with startsTask")
        if self.onAnyServer and self.route_class not in ("cheap", "command"):
            raise ValueError("onAnyServer applies only to the classes cheap and command")
        return self

    @model_validator(mode="after")
    def _check_outcome(self) -> Self:
        if self.outcome and self.route_class != "inference":
            raise ValueError("outcome applies only to the class inference")
        if self.outcome and self.outcome.path:
            names = set(PLACEHOLDER.findall(self.outcome.path))
            if len(names) != 1 or not names.issubset(self.issues):
                raise ValueError("outcome.path needs one placeholder that issues lists, as in /renders/{id}")
            if not self.startsTask:
                raise ValueError("outcome.path applies only to a task; add startsTask: true")
        return self


class Combine(Section):
    """Routes that accept a list of inputs, so that `--combine` can send several requests as one."""

    match: Annotated[list[PostRoute], Field(min_length=1), _ONE_OR_MORE] = Field(
        description="Their paths, such as `POST /classify`."
    )
    input: Key = Field(description="The key of the request's list of inputs, such as `data.rows`.")
    output: str | None = Field(
        None,
        min_length=1,
        description="The response's top-level list, with one output for each input. Default: the whole response.",
    )
    text: bool = Field(False, description="Whether only strings are combined, and a lone string is one input.")
    index: str | None = Field(None, min_length=1, description="The field that numbers each output.")
    usage: Names = Field([], description="The response's top-level counts, or objects of counts. They are divided.")
    shared: Names = Field(
        list(DEFAULT_SHARED_KEYS),
        description="The response's other top-level fields, which every client may see. With any further field, "
        "each request is sent again alone.",
    )
    unless: Annotated[list[Key], _ONE_OR_MORE] = Field([], description="The keys with which a request goes alone.")
    rowNumbers: Key | None = Field(
        None,
        description="The key of a table's index. A call leaves out integers; other labels go alone.",
    )

    @model_validator(mode="after")
    def _check_output(self) -> Self:
        if self.output in self.usage or ("shared" in self.model_fields_set and self.output in self.shared):
            raise ValueError(f"{self.output} holds the outputs; remove it from usage and shared")
        return self


class ServerProfile(Section):
    """The description of one kind of model server."""

    apiVersion: Literal["trimtab/v1"] = Field(description="The version of this format.")
    kind: Literal["ServerProfile"] = Field(description="The type of document.")
    name: Name = Field(description="A new name adds a profile, and that of a shipped one extends it.")
    title: str | None = Field(None, description="Its name in the log and the dashboard.")
    extends: Name | None = Field(
        None, description="The profile to start from. A server with `/v1/models` needs `openai` or an engine's."
    )
    llm: bool = Field(False, description="Whether it is an LLM engine, to which `--slots` does not apply.")
    batches: bool | None = Field(
        None, description="Whether it batches embeddings across requests, so that none are combined. Default: `llm`."
    )
    stopsOnDisconnect: bool | None = Field(
        None, description="Whether it stops a request whose client has left, which frees the slot. Default: `llm`."
    )
    keepsConnections: bool = Field(
        False, description="Whether it keeps a connection open after a streamed response, so that it can be reused."
    )
    unlistedRoutes: Annotated[Literal["open", "admin"], _ANY_CASE] = Field(
        "open", description="Whether other routes need the grant `admin`. They always do on an LLM engine."
    )
    recognise: Recognise | None = Field(None, description="How the gateway recognises the server.")
    ready: Page | None = Field(None, description="The page that shows that its model has loaded.")
    load: Load | None = Field(None, description="The page that reports its load.")
    models: Models | None = Field(None, description="Its models.")
    cache: Cache | None = Field(None, description="How it caches prompts.")
    state: State | None = Field(None, description="What it holds between requests.")
    routes: list[RouteGroup] = Field([], description="Its routes. The first match applies, before inherited ones.")
    combine: list[Combine] = Field(
        [], description="What `--combine` may combine. The first rule whose input a request has applies."
    )

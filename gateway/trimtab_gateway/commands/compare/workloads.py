"""Chat workloads, generated from two seeds: one for their shape, and one for their text."""

from dataclasses import dataclass
from random import Random

SIZE_SPREAD = 0.4
"""Sizes vary by this share of their mean, so that requests do not run in lockstep."""
INSTRUCTION = "\nWrite a long story with these words: "
"""Asks for more than any answer's limit, so that the limit decides an answer's length."""
_VOCABULARY = """
the of and to in is was for on with as by at from that this it we they not but or all one two new old good long small
great high low early late day year time week night home house room door road town city land sea river hill tree field
sun rain wind fire water stone man woman child friend king dog bird fish horse hand eye head word book name song game
food bread milk ship car train work play walk run see look find give take make keep hold open read tell ask know think
come go turn help live move red blue green dark warm cold near far over under after before again often here there
"""
WORDS = _VOCABULARY.split()
"""Common enough to be one token each, so that text has 4 to 5 bytes a token."""


@dataclass(frozen=True, kw_only=True)
class ChatWorkload:
    """Users who each send `turns` requests, one after another. Sizes are means, except the system prompt's."""

    name: str
    models: tuple[str, ...]
    """Each user keeps to one. The second is half as popular as the first, the third a third, and so on."""
    users: int
    turns: int = 1
    system_bytes: int = 0
    """The system prompt that all users share."""
    opening_bytes: int = 0
    """Further text in each user's first message."""
    question_bytes: int = 100
    documents: int = 0
    """With documents, each request asks about one of them, and has no history."""
    document_bytes: int = 0
    answer_tokens: int = 8


@dataclass(frozen=True, kw_only=True)
class Turn:
    """One message of a user."""

    user: int
    model: str
    system: str
    text: str
    answer_tokens: int
    keeps_history: bool


def write_text(random: Random, size_bytes: int) -> str:
    """Return random English words of exactly this size."""
    return " ".join(random.choices(WORDS, k=size_bytes // 3 + 1))[:size_bytes]


def generate_turns(workload: ChatWorkload, *, shape_seed: int | str, text_seed: int | str) -> list[Turn]:
    """Return a workload's turns in their order.

    The shape seed decides the order, sizes, models and choice of documents. Two lists that differ only in their text
    seed are the same work, but neither finds the other's prompts in a cache.
    """
    shape = Random(f"shape {shape_seed}")  # noqa: S311 - test load
    words = Random(f"text {text_seed}")  # noqa: S311

    def vary(mean: int) -> int:
        return round(mean * shape.uniform(1 - SIZE_SPREAD, 1 + SIZE_SPREAD))

    system = write_text(words, workload.system_bytes)
    documents = [write_text(words, vary(workload.document_bytes)) for _ in range(workload.documents)]
    openings = {user: write_text(words, vary(workload.opening_bytes)) for user in range(workload.users)}
    popularity = [1 / (rank + 1) for rank in range(len(workload.models))]
    models = shape.choices(workload.models, popularity, k=workload.users)
    order = list(range(workload.users)) * workload.turns
    shape.shuffle(order)

    def write_turn(user: int) -> Turn:
        context = shape.choice(documents) if documents else openings.pop(user, "")
        return Turn(
            user=user,
            model=models[user],
            system=system,
            text=context + INSTRUCTION + write_text(words, vary(workload.question_bytes)),
            answer_tokens=vary(workload.answer_tokens),
            keeps_history=not documents,
        )

    return [write_turn(user) for user in order]

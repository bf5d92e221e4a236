"""The workloads: their servers, traffic, routers and limits."""

from dataclasses import dataclass

from bench.real_models.fleets import MODEL, OLLAMA_MODELS, Fleet, LlamaCppFleet, MiniLmFleet, OllamaFleet, VllmFleet
from bench.real_models.routers import NGINX, SMG, TRIMTAB
from bench.real_models.traffic import Chats, Embeddings
from trimtab_gateway.commands.compare.workloads import ChatWorkload

WITH_SMG = (TRIMTAB, NGINX, SMG)


@dataclass(frozen=True)
class Workload:
    """Traffic for one kind of fleet. Its limits are ratios of Trimtab to nginx."""

    fleet: type[Fleet]
    traffic: Chats | Embeddings
    routers: tuple[str, ...] = (TRIMTAB, NGINX)
    max_latency_ratio: float = 1.05
    max_tokens_ratio: float | None = None
    max_loads_ratio: float | None = None


def _chats(name: str, concurrency: int, models: tuple[str, ...] = (MODEL,), **shape: int) -> Chats:
    return Chats(ChatWorkload(name=name, models=models, **shape), concurrency)


WORKLOADS = {
    "embeddings": Workload(MiniLmFleet, Embeddings(utilization=0.6, seconds=30), max_latency_ratio=0.9),
    "ollama-models": Workload(
        OllamaFleet,
        _chats("models", concurrency=3, models=OLLAMA_MODELS, users=30, question_bytes=50, answer_tokens=6),
        max_loads_ratio=0.75,
    ),
    "llama-chats": Workload(
        LlamaCppFleet,
        _chats(
            "chats",
            concurrency=4,
            users=8,
            turns=6,
            system_bytes=1200,
            opening_bytes=1500,
            question_bytes=500,
            answer_tokens=4,
        ),
        WITH_SMG,
        max_tokens_ratio=0.65,
    ),
    "llama-documents": Workload(
        LlamaCppFleet,
        _chats("documents", concurrency=4, users=8, turns=6, documents=8, document_bytes=4000, answer_tokens=4),
        WITH_SMG,
    ),
    "llama-system": Workload(
        LlamaCppFleet,
        _chats("system", concurrency=3, users=18, system_bytes=3000, answer_tokens=16),
    ),
    "llama-long-system": Workload(
        LlamaCppFleet,
        # Two copies of this prompt fit a server's context, and three do not.
        _chats("long-system", concurrency=3, users=18, system_bytes=15000, answer_tokens=6),
    ),
    "vllm-chats": Workload(
        VllmFleet,
        _chats("chats", concurrency=3, users=4, turns=4, opening_bytes=900, question_bytes=100, answer_tokens=3),
        WITH_SMG,
        max_latency_ratio=0.9,
    ),
    "vllm-documents": Workload(
        VllmFleet,
        _chats(
            "documents", concurrency=3, users=16, documents=4, document_bytes=1200, question_bytes=50, answer_tokens=3
        ),
        WITH_SMG,
    ),
    "vllm-system": Workload(
        VllmFleet,
        _chats("system", concurrency=3, users=12, system_bytes=1500, answer_tokens=3),
    ),
    "vllm-system-sustained": Workload(
        VllmFleet,
        _chats("system", concurrency=3, users=60, system_bytes=1500, answer_tokens=3),
    ),
}

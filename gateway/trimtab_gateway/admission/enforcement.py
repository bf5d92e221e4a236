"""Which of a service's stated targets admission control cannot enforce, for the log. This module is pure."""

from trimtab.contract import Admission
from trimtab_gateway.pool.pool import Pool


def describe_unenforced(stated: Admission | None, pool: Pool) -> list[str]:
    """Return a sentence for each target that has no effect on a pool's servers, with the remedy."""
    profiles = sorted(pool.models.profiles, key=lambda each: each.name)
    problems = [
        f"requests are not combined, because {profile.title} servers batch by themselves"
        for profile in profiles
        if pool.settings.combine and profile.batches
    ]
    if stated is None or not pool.settings.llm:
        return problems
    for profile in profiles:
        if stated.inter_token_seconds and not profile.reader.reports_itl:
            problems.append(f"itl is not enforced, because {profile.title} servers do not report it")
        if stated.latency_target_seconds and not (profile.reader.reports_queue or stated.queue):
            problems.append(
                f"the SLO is not enforced for generations that are not streamed, because {profile.title} servers do "
                "not report their queue; state a concurrency limit in a policy"
            )
    return problems

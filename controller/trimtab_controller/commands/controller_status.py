"""`trimtab status` from the running controller.

The controller renders the text too. Importing the types that this needs would double the command's time.
"""

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.errors import TrimtabError
from trimtab_controller.commands.cluster.controllers import STATUS_PATH, Answers, Controllers
from trimtab_controller.commands.status_output import Status, print_status


def controller_status(
    controllers: Controllers, *, as_json: bool, watch_seconds: float | None, clock: Clock = SYSTEM_CLOCK
) -> int:
    """Print the state that the controller's pods report, and return the exit code."""

    def ask() -> Status:
        try:
            return merge_statuses(controllers.ask(STATUS_PATH))
        except TrimtabError as error:
            if watch_seconds is None:
                raise
            return Status({"policies": [], "gpu_pools": [], "problems": [f"{error}; trying again"], "warnings": []}, [])

    return print_status(ask, as_json=as_json, watch_seconds=watch_seconds, clock=clock)


def merge_statuses(answers: Answers) -> Status:
    """Combine the pods' reports. A pod without one is a problem only if no other covers its policies."""
    source_by_policy = answers.choose_by_policy()
    sources = [each for each in answers.documents if any(each is source for source in source_by_policy.values())]
    missing = sorted({key for each in answers.documents for key in each["all_policies"]} - {*source_by_policy})
    pools = {name: pool for source in sources for name, pool in source["gpu_pools"].items()}
    policies = [source["policies"][key] for key, source in sorted(source_by_policy.items())]
    problems = [problem for source in sources or answers.documents for problem in source["problems"]]
    warnings = [warning for source in sources or answers.documents for warning in source["warnings"]]
    if missing:
        problems += [*answers.errors, f"no pod of the controller has evaluated {', '.join(missing)} yet"]
    else:
        warnings += answers.errors
    document = {
        "policies": [policy["state"] for policy in policies],
        "gpu_pools": [pool["state"] for pool in pools.values()],
        "problems": list(dict.fromkeys(problems)),
        "warnings": list(dict.fromkeys(warnings)),
    }
    return Status(document, [each["text"] for each in (*policies, *pools.values())])

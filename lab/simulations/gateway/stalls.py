"""Check that clients who give up early make the gateway call no healthy server stalled."""

from random import Random

from lab.models.servers.calls import HOP_SECONDS
from lab.simulations.gateway.clients import ClientSpec
from lab.simulations.gateway.generator import draw_calls
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.scripted import Fleet, Run, Step, play
from lab.simulations.runner import make_parser, run_all, select_seeds
from trimtab_gateway.pool.health import HealthState


def play_and_find_stalls(scene: Scene, clients: ClientSpec, *steps: Step) -> tuple[Run, set[int]]:
    """Return a run, and the numbers of the servers that were stalled just after any request's arrival."""
    stalled: set[int] = set()

    def observe(played: Run) -> None:
        servers = enumerate(played.service.pool.servers)
        stalled.update(number for number, server in servers if server.health.state is HealthState.STALLED)

    calls = draw_calls(scene)
    observations = [(call.at_seconds + 2 * HOP_SECONDS, observe) for call in calls]
    return play(Fleet.of(scene), calls, scene.flags, steps=[*steps, *observations], clients=clients), stalled


def draw_impatient_scene(seed: int) -> tuple[Scene, ClientSpec]:
    """Return healthy servers, and clients that wait for a random time of up to a few responses."""
    random = Random(seed)
    scene = Scene(
        seed,
        requests=200,
        work_seconds=random.choice([0.1, 0.4, 2.0]),
        load=random.uniform(0.3, 1.5),
        servers=random.randint(2, 8),
        slots=random.choice([1, 1, 2, 4, 8]),
        kind=random.choice(["queue", "queue", "refuse", "dynamic-batch"]),
        refusal_status=409,
        slowest_speed=random.choice([1.0, 1.0, 0.6, 0.4]),
        stops_on_disconnect=random.random() < 0.3,
        sigma=random.choice([0.0, 0.4, 0.8]),
        burst_size=random.choice([1, 1, 8]),
        states_slots=seed % 2 == 0,
    )
    return scene, ClientSpec(random.choice([1, 2, 4]) * scene.longest_seconds, has_random_patience=True)


def _find_stalls(seed: int) -> tuple[int, set[int]]:
    _, stalled = play_and_find_stalls(*draw_impatient_scene(seed))
    return seed, stalled


def main(argv: list[str]) -> int:
    """Print the scenes in which a server was called stalled. Return 1 if there is any."""
    options = make_parser("stalls", __doc__).parse_args(argv)
    seeds = select_seeds(options)
    failed_seeds = [seed for seed, stalled in run_all(_find_stalls, seeds, options) if stalled]
    verdict = "FAIL" if failed_seeds else "pass"
    print(f"{verdict} a healthy server was stalled in {len(failed_seeds)} of {len(seeds)} scenes", *failed_seeds)  # noqa: T201
    return int(bool(failed_seeds))

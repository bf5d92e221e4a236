"""Makes Hypothesis deterministic, so that failures reproduce. `HYPOTHESIS_PROFILE=explore` tries new examples."""

import os

from hypothesis import HealthCheck, Phase, settings

WITHOUT_EXPLAIN = tuple(phase for phase in Phase if phase is not Phase.explain)
"""To explain a failure in a whole world takes longer than all other tests."""

settings.register_profile(
    "steady",
    max_examples=60,
    derandomize=True,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    phases=WITHOUT_EXPLAIN,
)
settings.register_profile(
    "explore", max_examples=2000, deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "steady"))


def pytest_configure(config):
    # The first property looks for references to Hypothesis's own generator, which `gc.freeze` in isolation.py hides.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")

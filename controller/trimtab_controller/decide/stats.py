"""A sliding-window maximum that fits into the stored state."""


def sliding_window_max(
    recent: tuple[tuple[float, float], ...], value: float, at: float, seconds: float
) -> tuple[tuple[float, float], ...]:
    """Add a sample to a sliding-window maximum over the last `seconds`.

    Returns:
        The (time, value) pairs that can still become the maximum. The first one is the current maximum.
    """
    candidates = ((then, old) for then, old in recent if then > at - seconds and old > value)
    return (*candidates, (at, value))

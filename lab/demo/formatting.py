"""Format the demo's figures. A missing figure is a dash."""


def format_seconds(seconds: float | None) -> str:
    """Format a latency in milliseconds or seconds."""
    if seconds is None:
        return "-"
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.2f} s"


def format_share(share: float | None) -> str:
    """Format a share from 0 to 1 as a percentage."""
    return "-" if share is None else f"{100 * share:.1f} %"

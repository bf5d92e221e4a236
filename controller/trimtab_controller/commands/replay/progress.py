"""Progress messages on stderr while `trimtab replay` reads history."""

import sys

from trimtab_common.errors import DependencyError
from trimtab_common.terminal import print_safe, printable

BAR_WIDTH = 30
CLEAR_LINE = "\r\x1b[K"


def show_progress(policy: str, done_seconds: int, total_seconds: int) -> None:
    """Show how much of a period has been read: as a bar on a terminal, otherwise as one line per service."""
    if not sys.stderr.isatty():
        if done_seconds == 0:
            print_safe(f"trimtab: reading {_format_length(total_seconds)} of {policy}", sys.stderr)
        return
    if done_seconds >= total_seconds:
        sys.stderr.write(CLEAR_LINE)
    else:
        bar = "#" * (BAR_WIDTH * done_seconds // total_seconds)
        share = f"{done_seconds / total_seconds:.0%} of {_format_length(total_seconds)}"
        sys.stderr.write(f"{CLEAR_LINE}{printable(policy)}  [{bar:<{BAR_WIDTH}}] {share}")
    sys.stderr.flush()


class RetryNotice:
    """A callback that explains the first pause for each kind of error, so that waiting does not look like a hang."""

    def __init__(self) -> None:
        self._shown: set[type[DependencyError]] = set()

    def __call__(self, error: DependencyError) -> None:
        """Print the error, unless one of its kind has been printed."""
        if type(error) not in self._shown:
            self._shown.add(type(error))
            sys.stderr.write(CLEAR_LINE if sys.stderr.isatty() else "")
            print_safe(f"trimtab: {error}; retrying", sys.stderr)


def _format_length(seconds: int) -> str:
    """Format a period in the largest unit that fits, such as `10 days`, `1.5 days` or `9 hours`."""
    unit_seconds, unit = next(
        ((size, name) for size, name in ((86400, "day"), (3600, "hour")) if seconds >= size), (60, "minute")
    )
    number = round(seconds / unit_seconds, 1)
    return f"{number:g} {unit}{'' if number == 1 else 's'}"

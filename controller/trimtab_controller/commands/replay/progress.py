"""Progress messages on stderr while `trimtab replay` reads history and simulates."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from trimtab_common.errors import DependencyError
from trimtab_common.terminal import print_safe, printable

BAR_WIDTH = 30
CLEAR_LINE = "\r\x1b[K"


class StatusLine:
    """The last line of a terminal, which is rewritten in place. Without a terminal, it shows nothing."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._text = ""

    def show(self, text: str) -> None:
        """Replace the line; an empty text removes it."""
        with self._lock:
            if text != self._text:
                self._text = text
                self._draw(text)

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Remove the line while other output is printed, from any thread."""
        with self._lock:
            self._draw("")
            yield
            sys.stdout.flush()
            self._draw(self._text)

    def _draw(self, text: str) -> None:
        if sys.stderr.isatty():
            sys.stderr.write(CLEAR_LINE + printable(text))
            sys.stderr.flush()


STATUS_LINE = StatusLine()


def show_progress(policy: str, done_seconds: int, total_seconds: int) -> None:
    """Show how much of a period has been read: as a bar on a terminal, otherwise as one line per service."""
    if not sys.stderr.isatty():
        if done_seconds == 0:
            with STATUS_LINE.hidden():
                print_safe(f"trimtab: reading {_format_length(total_seconds)} of {policy}", sys.stderr)
    elif done_seconds >= total_seconds:
        STATUS_LINE.show("")
    else:
        bar = "#" * (BAR_WIDTH * done_seconds // total_seconds)
        share = f"{done_seconds / total_seconds:.0%} of {_format_length(total_seconds)}"
        STATUS_LINE.show(f"{policy}  [{bar:<{BAR_WIDTH}}] {share}")


class RetryNotice:
    """A callback that explains the first pause for each kind of error, so that waiting does not look like a hang."""

    def __init__(self) -> None:
        self._shown: set[type[DependencyError]] = set()

    def __call__(self, error: DependencyError) -> None:
        """Print the error, unless one of its kind has been printed."""
        if type(error) not in self._shown:
            self._shown.add(type(error))
            with STATUS_LINE.hidden():
                print_safe(f"trimtab: {error}; retrying", sys.stderr)


def _format_length(seconds: int) -> str:
    """Format a period in the largest unit that fits, such as `10 days`, `1.5 days` or `9 hours`."""
    unit_seconds, unit = next(
        ((size, name) for size, name in ((86400, "day"), (3600, "hour")) if seconds >= size), (60, "minute")
    )
    number = round(seconds / unit_seconds, 1)
    return f"{number:g} {unit}{'' if number == 1 else 's'}"

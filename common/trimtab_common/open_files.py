"""The process's limit on open files, which also bounds its connections."""

import errno
import sys
from contextlib import suppress

if sys.platform != "win32":
    import resource

KERNEL_LIMITS = (1 << 20, 10_240)
"""What Linux and macOS allow by default. They may refuse more, even if the hard limit is higher or unlimited."""


def raise_open_file_limit() -> None:
    """Raise the soft limit as far as allowed. The process must not use `select.select`, which fails above 1,023."""
    if sys.platform == "win32":
        return
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, *KERNEL_LIMITS):
        if limit != resource.RLIM_INFINITY and limit > open_file_limit():
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))


def open_file_limit() -> int:
    """Return how many files the process may have open."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft_limit == resource.RLIM_INFINITY else soft_limit


def is_out_of_files(error: BaseException) -> bool:
    """Return whether an error means that the process or the system cannot open another file."""
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE)

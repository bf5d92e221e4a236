"""Where `trimtab serve --jobs` keeps the data of its private Redis, and how to reach that Redis."""

import os
from pathlib import Path
from urllib.parse import quote

SOCKET_NAME = "redis.sock"


def default_state_dir() -> Path:
    """Return the default of `--state-dir`, as the XDG Base Directory Specification defines it."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "trimtab"


def private_redis_url(state_dir: Path) -> str:
    """Return the URL of the private Redis. The socket is a symbolic link if the folder's path is too long for one."""
    return f"unix://{quote(str((state_dir.expanduser() / SOCKET_NAME).resolve()))}"

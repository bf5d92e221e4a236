"""uWSGI loads a program once, and its workers are copies of that process.

It makes them without Python's own `fork`, so no hook is called. A thread that runs before is in no copy, and a copy that is made while the thread
holds the interpreter's lock hangs for ever. So nothing is started while uWSGI loads the program.
"""

from __future__ import annotations

import sys
from typing import Any


def _uwsgi_module() -> Any:
    """Exists in uWSGI's processes only."""
    return sys.modules.get("uwsgi")


def is_preforking() -> bool:
    """Whether this is uWSGI before it copies itself."""
    uwsgi = _uwsgi_module()
    return uwsgi is not None and not (uwsgi.worker_id() or uwsgi.mule_id() or uwsgi.i_am_the_spooler())


def threading_advice() -> str:
    """What uWSGI needs so that threads run between requests, one line; empty when it has that, or is not there."""
    uwsgi = _uwsgi_module()
    if uwsgi is None or any(name in uwsgi.opt for name in ("enable-threads", "threads", "gevent")):
        return ""
    return "uWSGI lets threads run during requests only; add `enable-threads = true` to its configuration"

"""Support for uWSGI, which loads the application once and then forks its workers.

It forks without running Python's hooks, and a fork while another thread holds the GIL hangs the worker. So no thread is
started while uWSGI loads the application.
"""

import sys
from typing import Any


def _uwsgi_module() -> Any:
    """Return the `uwsgi` module, or None if this process does not run under uWSGI."""
    return sys.modules.get("uwsgi")


def is_preforking() -> bool:
    """Return whether this is a uWSGI master process that has yet to fork its workers."""
    uwsgi = _uwsgi_module()
    return uwsgi is not None and not (uwsgi.worker_id() or uwsgi.mule_id() or uwsgi.i_am_the_spooler())


def threading_advice() -> str:
    """Return advice to enable threads if uWSGI would block background threads, or "" otherwise."""
    uwsgi = _uwsgi_module()
    if uwsgi is None or any(name in uwsgi.opt for name in ("enable-threads", "threads", "gevent")):
        return ""
    return "uWSGI lets threads run during requests only; add `enable-threads = true` to its configuration"

"""Imported at startup under clock skew: installs a `time.sleep` that works with libfaketime. See skew.py."""

import select
import time


def sleep(seconds):
    """By select(), whose timeout is relative."""
    select.select([], [], [], seconds)


time.sleep = sleep

"""The `sd_notify` protocol, through which a successor becomes the main process of its systemd unit."""

import logging
import os
import re
import socket

SEND_SECONDS = 1.0

log = logging.getLogger("gateway")


def notify_ready() -> None:
    """Tell systemd, if it listens, that this process now serves."""
    if not (address := os.environ.get("NOTIFY_SOCKET")):
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.settimeout(SEND_SECONDS)
            connection.sendto(f"MAINPID={os.getpid()}\nREADY=1".encode(), re.sub("^@", "\0", address))
    except OSError as error:
        log.warning("cannot notify systemd at %s: %s", address, error)

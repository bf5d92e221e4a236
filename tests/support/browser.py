"""Renders a dashboard in headless Chromium."""

import os
import re
import shutil
import subprocess

import pytest


def shown(url, folder, *, virtual_ms=2000):
    """The page's elements after it has loaded, and what the browser's console said."""
    browser = shutil.which("chromium") or pytest.skip("chromium is not installed: hack/tools.sh tests")
    quiet = [
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-component-update",
    ]
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
    command = [
        browser,
        "--headless",
        *quiet,
        *as_root,
        "--disable-sync",
        f"--user-data-dir={folder}",
        "--enable-logging=stderr",
    ]
    done = subprocess.run(
        [*command, f"--virtual-time-budget={virtual_ms}", "--dump-dom", url],
        capture_output=True,
        text=True,
        timeout=300,
        check=True,
    )
    return done.stdout, [line for line in done.stderr.splitlines() if "CONSOLE" in line]


def text_of(page):
    return " ".join(re.sub("<[^>]*>", " ", page).split())

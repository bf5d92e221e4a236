"""End a tier's run with its slowest files, and the part of their time that fixtures took."""

from collections import Counter

LISTED_FILES = 10


def pytest_terminal_summary(terminalreporter, config):
    if not config.getoption("tier"):
        return
    seconds = Counter()
    fixture_seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            phase = getattr(report, "when", None)
            if phase in ("setup", "call", "teardown"):
                seconds[report.fspath] += report.duration
            if phase in ("setup", "teardown"):
                fixture_seconds[report.fspath] += report.duration
    if seconds:
        terminalreporter.section(f"slowest files, of {seconds.total():.0f} s in all workers")
    for path, total in seconds.most_common(LISTED_FILES):
        terminalreporter.write_line(f"{total:7.1f} s  ({fixture_seconds[path]:5.1f} s in fixtures)  {path}")

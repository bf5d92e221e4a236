"""`trimtab replay --html`: a self-contained HTML report of the backtests, styled like the dashboard."""

import re
from collections.abc import Iterable
from functools import cache
from html import escape
from importlib.resources import files

from tornado.template import Template

from trimtab_common.dashboard import read_page_file
from trimtab_controller.commands.replay.charts import build_charts, format_utc
from trimtab_controller.commands.replay.findings import findings, notes, suggestions
from trimtab_controller.commands.replay.report import Report
from trimtab_controller.commands.replay.tables import (
    EXAMPLE_LABEL,
    Table,
    basis_rows,
    comparison_table,
    describe_period,
    describe_slo,
    trials_table,
)


def render_page(services: Iterable[str], summary: Table | None = None, footnotes: Iterable[str] = ()) -> str:
    """Wrap the summary and the services' sections, from `render_service`, in a complete page with inline styles."""
    dashboard_css = read_page_file("trimtab_controller.report", "page.css").decode()
    style = dashboard_css + _read_template_file("report.css")
    page = _load_template("page.html").generate(
        style=style, summary=summary, footnotes=list(footnotes), services=list(services)
    )
    return page.decode()


def render_service(report: Report) -> str:
    """Render one service's report as HTML: the conclusions, tables, charts and bound changes."""
    html = _load_template("service.html").generate(
        policy=report.result.policy.key,
        example_label=EXAMPLE_LABEL if report.is_example else "",
        period=describe_period(report),
        slo=describe_slo(report),
        findings=list(findings(report)),
        is_doubtful=bool(report.result.doubts),
        comparison=comparison_table(report),
        trials=trials_table(report),
        suggestions=list(suggestions(report)),
        basis=basis_rows(report),
        notes=list(notes(report)),
        charts=build_charts(report.result),
        changes_by_day=_group_changes_by_day(report.result.moves),
        with_code=_with_code_spans,
    )
    return html.decode()


def _with_code_spans(text: str) -> str:
    """Escape text for HTML, and turn its backtick-quoted parts into code elements."""
    return re.sub(r"`([^`]*)`", r"<code>\1</code>", escape(text))


@cache
def _load_template(name: str) -> Template:
    """Compile a bundled template with HTML auto-escaping, without its line breaks and indentation."""
    source = re.sub(r"\n\s*", "", _read_template_file(name))
    return Template(source, name=name, autoescape="xhtml_escape", whitespace="all")


def _read_template_file(name: str) -> str:
    """Read a file from the bundled templates."""
    return files(__package__).joinpath("templates", name).read_text(encoding="utf-8")


def _group_changes_by_day(changes: Iterable[tuple[float, str]]) -> dict[str, list[tuple[str, str]]]:
    """Group (Unix time, description) pairs by UTC date, formatting each time as `HH:MM`."""
    by_day: dict[str, list[tuple[str, str]]] = {}
    for at, description in changes:
        by_day.setdefault(format_utc(at, "%Y-%m-%d"), []).append((format_utc(at, "%H:%M"), description))
    return by_day

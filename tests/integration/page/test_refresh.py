"""A refresh keeps the reader's place. Runs the dashboards' shared script under their Content-Security-Policy."""

import socket
from http import HTTPStatus

import pytest

from trimtab_common.dashboard import CONTENT_TYPES, read_page_file
from trimtab_common.dashboard.server import Limits, Response, Server

ROWS = list(range(100))
DRAW_ROWS = """
window.refresh = async () => {};
window.drawRows = (keys, version = 0) => render("", table([["job"], ["bar"]], keys.map((key) => {
  const bar = h("span", { id: `bar-${key}` }, `version ${version}`);
  bar.style.width = `${version}px`;
  return [h("button", { id: `job-${key}`, click: () => clicks.push([key, version]) }, h("b", {}, `job-${key}`)), bar];
}), "jobs", keys), h("input", { id: "filter" }));
window.clicks = [];
window.byId = (id) => document.getElementById(id);
"""
TOP_OF_ROW = "Math.round(byId('job-50').getBoundingClientRect().top)"


@pytest.fixture(scope="module", params=["trimtab_controller.report", "trimtab_gateway.dashboard"])
def url(request):
    """A dashboard's files. Its data is missing, so only the test draws."""

    async def route(asked):
        name = asked.path.removeprefix("/")
        if name not in CONTENT_TYPES:
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, b"")
        return Response(HTTPStatus.OK, read_page_file(request.param, name), CONTENT_TYPES[name])

    server = Server(socket.create_server(("127.0.0.1", 0)), route, Limits(16, 65536, 30, 30))
    server.start()
    yield f"http://127.0.0.1:{server.port}/"
    server.stop()


@pytest.fixture(scope="module")
def loaded(browser, url):
    browser.navigate(url, 1280)
    browser.wait_for("document.getElementById('age')?.textContent.includes('unreachable')")
    browser.evaluate(DRAW_ROWS)
    return browser


@pytest.fixture
def page(loaded):
    """A list of 100 rows, with the one in the middle in view and focused."""
    loaded.evaluate(f"render('other'); drawRows({ROWS}); byId('job-50').scrollIntoView({{block: 'center'}})")
    loaded.evaluate("byId('job-50').focus()")
    return loaded


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param(ROWS, id="same rows"),
        pytest.param([*range(100, 120), *ROWS], id="rows appear above"),
        pytest.param(ROWS[20:], id="rows vanish above"),
        pytest.param([*ROWS[20:], *ROWS[:20]], id="rows move from above to below"),
        pytest.param([*ROWS[80:], *ROWS[:80]], id="rows move from below to above"),
        pytest.param([47, *ROWS[:47], *ROWS[48:]], id="a visible row moves to the top"),
    ],
)
def test_a_refresh_keeps_the_focus_the_selection_and_the_view(page, rows):
    page.evaluate(
        "{ const text = byId('job-50').firstChild.firstChild; getSelection().setBaseAndExtent(text, 1, text, 6) }"
    )
    top = page.evaluate(TOP_OF_ROW)

    page.evaluate(f"drawRows({rows}, 1)")

    assert page.evaluate("[...main.querySelectorAll('button')].map((b) => b.id)") == [f"job-{row}" for row in rows]
    assert page.evaluate("[document.activeElement.id, String(getSelection())]") == ["job-50", "ob-50"]
    assert page.evaluate(TOP_OF_ROW) == pytest.approx(top, abs=1)


def test_kept_and_new_elements_have_the_latest_listeners_and_styles(page):
    page.evaluate("clicks.length = 0; drawRows([1, 200], 7); byId('job-1').click(); byId('job-200').click()")

    assert page.evaluate("clicks") == [[1, 7], [200, 7]]
    assert page.evaluate("[1, 200].map((key) => byId(`bar-${key}`).style.width)") == ["7px", "7px"]


def test_a_refresh_keeps_what_was_typed(page):
    page.evaluate("byId('filter').focus()")
    page.type("llama")
    page.evaluate("drawRows([1], 1)")

    assert page.evaluate("[document.activeElement.value, document.activeElement.selectionStart]") == ["llama", 5]


def test_a_service_opens_at_its_top_and_the_list_where_it_was_left(page):
    top = page.evaluate(TOP_OF_ROW)

    assert page.evaluate(f"render('a/b', {ROWS}.map((row) => h('p', {{}}, row))); scrollY") == 0
    page.evaluate(f"drawRows({ROWS})")
    assert page.evaluate(f"[{TOP_OF_ROW}, document.activeElement.id]") == [top, "job-50"]


@pytest.mark.parametrize(
    "notes",
    [
        pytest.param(["new", 'pod-1 "x" took 900 ms', 'pod-2 "x" took 900 ms'], id="a note appears above"),
        pytest.param(['pod-2 "x" took 900 ms'], id="a note vanishes above"),
        pytest.param([f'pod-{pod} "x" took 1.20 s' for pod in (0, 3, 2, 1)], id="figures and order change"),
    ],
)
def test_a_selection_stays_in_its_note(page, notes):
    draw = "render('', h('ul', {{ class: 'notes' }}, {}.map((text) => h('li', {{}}, text))))".format
    page.evaluate(draw(['pod-1 "x" took 900 ms', 'pod-2 "x" took 900 ms']))
    page.evaluate(
        "{ const text = main.querySelectorAll('li')[1].firstChild; getSelection().setBaseAndExtent(text, 0, text, 5) }"
    )

    page.evaluate(draw(notes))

    assert page.evaluate("[...main.querySelectorAll('li')].map((note) => note.textContent)") == notes
    assert page.evaluate("String(getSelection())") == "pod-2"


def test_shift_tab_keeps_the_focus_below_the_header(page):
    for _ in range(15):
        page.press("Tab", shift=True)
        assert page.evaluate("document.activeElement.getBoundingClientRect().top >= header.offsetHeight")
    assert page.evaluate("document.activeElement.id") == "job-35"


def test_after_the_last_show_more_tab_goes_to_the_first_new_row(page):
    page.evaluate("drawRows([1, 2]); main.append(h('button', { id: 'more', click: () => drawRows([1, 2, 3, 4]) }))")
    page.evaluate("byId('filter').remove(); byId('more').focus()")

    page.press("Enter")
    assert page.evaluate("document.activeElement.id") == "job-2"
    page.press("Tab")
    assert page.evaluate("document.activeElement.id") == "job-3"


def test_an_unchanged_status_is_not_written_again(page):
    assert page.evaluate("{ const text = statusText.firstChild; showStatus(text.data, true); text.isConnected }")


def test_the_page_is_dimmed_while_its_server_does_not_answer(page):
    assert float(page.evaluate("getComputedStyle(main).opacity")) < 1


@pytest.mark.parametrize(("fragment", "place"), [("#/", ""), ("#/a%2Fb", "a/b"), ("#/100%", "100%")])
def test_any_address_names_a_place(page, fragment, place):
    assert page.evaluate(f"history.replaceState(null, '', '{fragment}'); currentPlace()") == place


@pytest.mark.parametrize("chart_count", [1, 2, 3, 5])
def test_the_text_of_charts_has_its_size_however_many_there_are(page, chart_count):
    chart = "chart({ title: 'rate', at: [0, 1], lines: [{ values: [1, 2], kind: 'main' }], show: String })"
    page.evaluate(
        f"render('', h('div', {{ class: 'charts' }}, Array.from({{ length: {chart_count} }}, () => {chart})))"
    )

    scales = page.evaluate("[...main.querySelectorAll('svg')].map((svg) => svg.querySelector('text').getScreenCTM().a)")
    assert scales == pytest.approx([1.0] * chart_count, abs=0.02)

"""The dashboard charts a GPU pool over time, rendered in Chromium."""

import re

import pytest
from support.browser import shown, text_of
from support.gpu_pool_ticks import play

from trimtab_controller.report.health import Health
from trimtab_controller.report.http import HttpServer
from trimtab_controller.report.metrics import Metrics


@pytest.mark.parametrize("place", ["", "m/images"], ids=["the overview", "a member's page"])
def test_a_pool_has_a_table_and_an_area_for_each_model(place, tmp_path):
    metrics = Metrics()
    play(metrics.history)
    server = HttpServer(("127.0.0.1", 0), metrics, Health(15.0), metrics.history)
    server.start()
    try:
        page, console = shown(f"http://127.0.0.1:{server.port}/#/{place}", tmp_path)
    finally:
        server.stop()
    assert console == []
    assert "the models need 3 more than the pool has" in page
    assert "m/images 0 1 1 6 7 3 3" in text_of(page)
    assert "&lt;b&gt;its reason" in page
    areas = re.findall(r'<path class="area" d="([^"]+)"><title>(.*?)</title>', page)
    assert [(name, outline.count("Z")) for outline, name in areas] == [("m/chat", 23), ("m/images", 23)]

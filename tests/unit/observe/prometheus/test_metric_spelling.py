"""The names under which a preset's metrics are read behind a collector."""

import re

import pytest
from support.collector import trimmed_with_total, underscores, underscores_with_total, with_total

from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_controller.observe.prometheus.spelling import Spelling, marker_metric, respell, spellings_of


def names_read(preset, spelling=Spelling.ORIGINAL):
    queries = " ".join([load_preset(preset).age, *load_preset(preset).queries.values()])
    return set(re.findall(r"([\w:]+)\{", respell(queries, preset, spelling)))


@pytest.mark.parametrize("preset", preset_names())
@pytest.mark.parametrize("rename", [underscores, with_total, underscores_with_total, trimmed_with_total])
def test_the_spelling_that_the_marker_shows_reads_every_renamed_metric(preset, rename):
    marker = marker_metric(preset)
    (spelling,) = (each for each in spellings_of(preset) if respell(marker, preset, each) == rename(marker))
    assert set(map(rename, names_read(preset))) <= names_read(preset, spelling)


def test_only_metric_names_are_rewritten():
    query = 'max without (__name__) (rate(:tensorflow:serving:request_count{a=":b:c"}[5m:1s]))'
    expected = 'max without (__name__) (rate(tensorflow_serving_request_count_total{a=":b:c"}[5m:1s]))'
    assert respell(query, "tensorflow-serving", Spelling.TRIMMED_TOTAL) == expected

"""The load traces of the scaling benchmark."""

import pytest

from bench.scaling import synthetic
from bench.scaling.traces import Trace, read_trace


def test_trace_is_determined_by_its_seed():
    first, again, other = (synthetic.make_trace(f"{synthetic.PREFIX}noise:{s}") for s in (1, 1, 2))
    assert first == again
    assert first.rate != other.rate


@pytest.mark.parametrize(
    ("text", "rates"),
    [
        pytest.param("t_s,req_per_s,active_clients\n0,100,3\n600,200,4\n", (100.0, 150.0), id="rates"),
        pytest.param("100\n200\n300\n", (100.0, 150.0), id="one a second"),
        pytest.param("100\n200\n\n", (100.0, 150.0), id="a blank line at the end"),
        pytest.param("t_s,req_per_s\n0,0\n600,0\n\n", (0.0, 0.0), id="no traffic at all"),
    ],
)
def test_trace_is_loaded_and_interpolated_linearly(tmp_path, text, rates):
    path = tmp_path / "trace"
    path.write_text(text)
    trace = read_trace(path, 1.0)
    half = (trace.at[1] - trace.at[0]) / 2.0
    assert (trace(0.0), trace(half)) == pytest.approx(rates)


def test_requests_are_counted_by_the_minute(tmp_path):
    path = tmp_path / "trace"
    rows = [f"2023-11-16 18:{minute:02}:{second:02}.1234567,1,1" for minute in range(10) for second in range(0, 60, 6)]
    path.write_text("TIMESTAMP,ContextTokens,GeneratedTokens\n" + "\n".join(rows) + "\n")
    trace = read_trace(path, 1.0)
    assert set(trace.rate) == {10.0 / 60.0}
    assert trace.scaled_to_mean(25.0)(200.0) == pytest.approx(25.0)


@pytest.mark.parametrize("shape", synthetic.SHAPES)
def test_each_trace_shape_covers_an_hour(shape):
    trace = synthetic.make_trace(f"{synthetic.PREFIX}{shape}:3")
    assert isinstance(trace, Trace)
    assert trace.seconds == 3600.0
    assert min(trace.rate) > 0.0


def test_a_short_trace_is_extended_backwards_and_forwards():
    trace = Trace("ramp", [0.0, 900.0, 1800.0], [1.0, 2.0, 4.0]).extended(1.25)
    assert (trace.seconds, trace.rate) == (4500.0, [1.0, 2.0, 4.0, 2.0, 1.0, 2.0])


def test_trace_is_truncated_to_the_requested_hours(tmp_path):
    path = tmp_path / "trace"
    path.write_text("t_s,req_per_s\n" + "".join(f"{600 * n},100\n" for n in range(500)))
    assert read_trace(path, 2.0).seconds == 7200.0

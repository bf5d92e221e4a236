"""Everything that the manual of the last release shows is still available."""

import pytest
from manual_names import Manual
from public_surface import HERE, breaks, read, surface


def test_no_released_public_name_is_removed():
    found = breaks(read(HERE / "surface.txt"), surface())
    meant = read(HERE / "breaks.txt")
    missing = [f"{name}: {how}" for name, how in found.items() if name not in meant]
    assert not missing, "bring it back, or say in tests/surface/breaks.txt why it had to go"


@pytest.mark.parametrize(
    ("now", "found"),
    [
        pytest.param({"f": "function", "f(a)": "argument 1, required", "g": "new"}, [], id="a new name"),
        pytest.param({"f": "function"}, ["f(a)"], id="an argument is gone"),
        pytest.param({"f": "function", "f(a)": "by name, required"}, ["f(a)"], id="it is given in another way"),
        pytest.param(
            {"f": "function", "f(a)": "argument 1, required", "f(b)": "argument 2, required"},
            ["f(b)"],
            id="one more must be given",
        ),
        pytest.param(
            {"f": "function", "f(a)": "argument 1, required", "f(b)": "argument 2, default 1"},
            [],
            id="one more may be given",
        ),
    ],
)
def test_incompatible_changes_are_detected_as_breaks(now, found):
    assert list(breaks({"f": "function", "f(a)": "argument 1, required"}, now)) == found


@pytest.mark.parametrize(
    ("now", "is_break"),
    [
        pytest.param("integer minimum 1 or string or null default 2", False, id="another type"),
        pytest.param("integer minimum 1 or string default 2", True, id="a type is gone"),
        pytest.param("integer minimum 2 or string or null default 2", True, id="a narrower range"),
        pytest.param("integer minimum 1 or string or null default 3", True, id="another default"),
    ],
)
def test_a_field_may_gain_types_but_not_lose_or_narrow_them(now, is_break):
    assert bool(breaks({"f": "integer minimum 1 or null default 2"}, {"f": now})) is is_break


def test_a_required_field_may_gain_a_default_but_not_the_reverse():
    required = {"f": "string, required"}
    optional = {"f": "string default null"}
    assert (list(breaks(required, optional)), list(breaks(optional, required))) == ([], ["f"])


@pytest.mark.parametrize(
    ("name", "is_shown"),
    [
        ("reason Backlog", True),
        ("reason Paused", True),
        ("reason Busy", False),
        ("make test", True),
        ("make test-slow", False),
        ("make tes", False),
        ("trimtab:{NAMESPACE/NAME}:ranking", True),
        ("trimtab:{NAMESPACE/NAME}:fence", False),
        ("trimtab:{NAMESPACE/NAME}:queue:QUEUE:3:leases", True),
        ("trimtab:{NAMESPACE/NAME}:queue:QUEUE:leases", False),
        ("x-trimtab-tenant", True),
        ("x-trimtab-peer", False),
        ("trimtab.queue.Job.id", True),
        ("trimtab.queue.Job.json(strict)", True),
        ("trimtab.queue.Job.depth", False),
        ("trimtab.queue.Protocol", False),
        ("trimtab serve --slots", True),
    ],
)
def test_only_what_the_manual_shows_is_promised(tmp_path, name, is_shown):
    pages = {
        "README.md": "Run `make test`. Busy servers report `Backlog`. Send `X-Trimtab-Tenant`.",
        "CONTRIBUTING.md": "Run `make test-slow`.",
        "docs/metrics.md": "Reasons include Paused.",
        "docs/redis.md": "`trimtab:{models/llm}:ranking` and `P:3:leases`",
        "docs/python-api.md": "### Job\n\n- `id`\n\n#### Job.json\n\n### QueueFull\n\n- `depth`\n",
    }
    (tmp_path / "docs").mkdir()
    for page, text in pages.items():
        (tmp_path / page).write_text(text)
    assert Manual(tmp_path).shows(name) is is_shown

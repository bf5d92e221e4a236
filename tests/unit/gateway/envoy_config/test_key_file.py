"""The key file as people save and edit it."""

import json
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from trimtab_gateway.envoy_config.api_keys import EMPTY_FILE_READS, ApiKeys
from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.envoy_config.key_file import Key, decode, parse_keys

TEXT = "red sk-red\nblue sk-blue==\n"
TENANTS = {"sk-red": "red", "sk-blue==": "blue"}
FORMS = {
    "notepad": TEXT.strip().replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": TEXT.encode("utf-16"),
    "spreadsheet": b'Tenant;API key;\n"red";"sk-red";\n;;\nblue,sk-blue==\n',
    "comments": b"# caf\xe9\n\n  red\tsk-red # ours\n#green sk-green\nblue\xc2\xa0 sk-blue== \n",
    "assignments": b"red: sk-red\nblue=sk-blue==\n",
    "a comment ends the last line": TEXT.strip().encode() + b" # theirs",
    "repeated": 2 * TEXT.encode(),
}


SECRET = "sk-5be1c07a9d3f42e68b10c4d7a2f9e356"
ROLES = "version: 2\nred sk-red admin\nblue sk-blue models=m\n"


@pytest.mark.parametrize("form", FORMS)
def test_a_file_without_a_version_is_read_as_people_save_it_and_has_only_application_keys(form):
    file = parse_keys(decode(FORMS[form]))
    assert (file.keys, file.problems) == ({key: Key(name) for key, name in TENANTS.items()}, [])


@pytest.mark.parametrize("version", ["", "version: 2", "Version=2", "version;2;", "# keys\n version v2 # roles"])
@pytest.mark.parametrize(
    ("grants", "expected"),
    [
        ("", Key("a")),
        (" Admin", Key("a", frozenset({"admin"}))),
        (";dashboard;high_priority;", Key("a", frozenset({"dashboard", "high-priority"}))),
        (" models=Qwen/Q-8B, llama3:8b metrics", Key("a", frozenset({"metrics"}), ("Qwen/Q-8B", "llama3:8b"))),
        (',"Model: admin"', Key("a", models=("admin",))),
    ],
)
def test_a_key_has_only_the_grants_on_its_line(version, grants, expected):
    file = parse_keys(f"{version}\ntenant,key,grants\na {SECRET}{grants}\n")
    assert (file.keys, file.problems) == ({SECRET: expected}, [])


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("tenant key\n# none yet\n", "no keys"),
        ("sk-x1\n", "line 1: expected"),
        ("c2VjcmV0x1==\n", "line 1"),
        ("red sk-x1\nmy team sk-x2\n", "line 2: expected"),
        ("red sk-x1\0\0", "line 1: expected"),
        ("sk-x1 team-a\n", "tenant first"),
        ("x1be1c07a9d3f42e68b10c4d7a2f9e356 platform-team@example.com\n", "tenant first"),
        ("x1be1c07a9d3f42e68b10c4d7a2f9e356 platform-team-2-production\n", "tenant first"),
        ("sk-x1AbCdEfGhIjKlMnOpQrStUv recommendations-backend\n", "tenant first"),
        ("Production gateway\nred sk-x1\n", "too weak"),
        ("red sk-x1\nblue sk-x1\n", "same key"),
        ("red sk-x1", "truncated"),
        ("version: 3\nred sk-x1\n", "expected the line `version: 2`"),
        ("version: 2\nred sk-x2 sk-x1\n", "line 2: expected only admin"),
        ("version: 2\nred sk-x1 models=\n", "line 2: expected only admin"),
        ("version: 2\nred sk-x1 models=x1*\n", "wildcards"),
        ("version: 2\nred sk-x1 admin models=m\n", "cannot be limited"),
    ],
)
def test_an_invalid_file_stops_the_start_without_being_quoted(tmp_path, text, problem):
    (tmp_path / "keys").write_text(text)
    with pytest.raises(ValueError, match=problem) as raised:
        ApiKeys("--api-keys-file", tmp_path / "keys")
    assert "x1" not in str(raised.value).replace(str(tmp_path), "")


@pytest.mark.parametrize("tenant", ["a@example.com", "3f2b8c1e-9a4d-4e7b-b1c6-0d5f7a2e9c34", "team42-eu1-prod2"])
def test_a_tenant_may_be_an_address_or_an_id(tenant):
    assert parse_keys(f"{tenant} {SECRET}\n").keys[SECRET].tenant == tenant


def edited(folder, before, after, reads=4):
    """Return what Envoy is told about each key after an edit, or None if it is told nothing."""
    file = folder / "keys"
    file.write_text(before)
    keys = ApiKeys("--api-keys-file", file)
    file.unlink()
    if after is not None:
        file.write_text(after)
    for _ in range(reads):
        keys.refresh(EnvoyConfig({}, folder))
    if not (folder / "api_keys.json").exists():
        return None
    credentials = json.loads((folder / "api_keys.json").read_text())["resources"][0]["typed_config"]["credentials"]
    return {each["key"]: each["client"] for each in credentials if each["client"] != "placeholder"}


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(TEXT, "red sk-red\nmy team sk-new\n", {"sk-red": "red application"}, id="another line is invalid"),
        pytest.param(TEXT, "red sk-red\nnew k1", {"sk-red": "red application"}, id="the last line may be truncated"),
        pytest.param(TEXT, "# all revoked\n", {}, id="the last key is removed"),
        pytest.param(TEXT, "red sk-red\nblue sk-red\n", {}, id="two tenants have one key"),
        pytest.param(ROLES, ROLES.replace("admin", "admn"), {"sk-blue": "blue application m"}, id="a typing error"),
        pytest.param(ROLES, ROLES.removesuffix(" models=m\n"), {"sk-red": "red admin"}, id="the models are cut off"),
    ],
)
def test_an_edit_with_a_problem_still_revokes_and_never_adds_rights(tmp_path, caplog, before, after, expected):
    assert edited(tmp_path, before, after) == expected
    assert caplog.text.count("Only the keys on valid lines work") == 1
    assert "sk-" not in caplog.text


@pytest.mark.parametrize("length", [None, *range(1, len("red sk-red")), *range(len("red sk-red\nb"), len(TEXT) - 1)])
def test_a_missing_or_half_written_file_is_reported_once_and_never_reaches_envoy(tmp_path, caplog, length):
    assert edited(tmp_path, TEXT, None if length is None else TEXT[:length]) is None
    assert caplog.text.count("the last valid version stays") == 1


def test_an_empty_file_revokes_all_keys_only_if_it_stays_empty(tmp_path):
    assert edited(tmp_path, TEXT, "", reads=EMPTY_FILE_READS - 1) is None
    assert edited(tmp_path, TEXT, "", reads=EMPTY_FILE_READS) == {}


def test_removing_the_version_line_changes_no_grant(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    clients = edited(tmp_path, ROLES, ROLES.removeprefix("version: 2\n"))
    assert clients == {"sk-red": "red admin", "sk-blue": "blue application m"}
    assert "Only the keys on valid lines work" not in caplog.text


def test_a_key_stays_valid_if_an_editor_drops_the_final_newline(tmp_path: Path) -> None:
    assert edited(tmp_path, TEXT, "blue sk-blue==") == {"sk-blue==": "blue application"}


SECRETS = (SECRET, SECRET[:24], "sk-red", "sk-red2")
"""Some are prefixes of others, so that a cut can turn one key into another."""
GRANTS = ("", "admin", "metrics", "models=llama", "models=llama-70b,bge", "high-priority models=bge", "admins")
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16")


@st.composite
def key_files(draw: st.DrawFn) -> bytes:
    """Draw a file in which each key has one line, which may be invalid."""
    lines = draw(st.lists(st.sampled_from(["version: 2", "tenant,key,grants", "# café"]), unique=True))
    for secret in draw(st.lists(st.sampled_from(SECRETS), min_size=1, unique=True)):
        tenant = draw(st.sampled_from(["red", "blue"]))
        separator = draw(st.sampled_from([" ", ",", "\t"]))
        comment = draw(st.sampled_from(["", " # admin"]))
        lines.append(separator.join([tenant, secret, draw(st.sampled_from(GRANTS))]).strip() + comment)
    newline = draw(st.sampled_from(["\n", "\r\n"]))
    text = "".join(line + newline for line in draw(st.permutations(lines)))
    return text.encode(draw(st.sampled_from(ENCODINGS)))


@pytest.mark.slow
@given(whole=key_files(), before=st.just(b"") | key_files())
@example(whole=f"red {SECRET} models=llama-70b\n".encode(), before=b"")
@example(whole=f"red {SECRET}\nversion: 2\n".encode(), before=b"")
@example(whole=f"red {SECRET} models=llama-70b\n".encode(), before=f"red {SECRET} models=bge\n".encode())
def test_a_file_cut_off_at_any_byte_grants_nothing_more_than_the_whole_file(whole: bytes, before: bytes) -> None:
    """A key that is already in force may stay as it is until its line is complete."""
    in_force = parse_keys(decode(before))
    intended = parse_keys(decode(whole), in_force).keys
    for length in range(len(whole)):
        granted = parse_keys(decode(whole[:length]), in_force).keys
        assert granted.items() - in_force.keys.items() <= intended.items(), whole[:length]

"""The key file as people save it, and the listener's options."""

import pytest

from trimtab_controller.cli import main
from trimtab_gateway.envoy_config.api_keys import ApiKeys
from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.envoy_config.key_file import parse_keys

TEXT = "red sk-red\nblue sk-blue==\n"
TENANTS = {"sk-red": "red", "sk-blue==": "blue"}
FORMS = {
    "notepad": TEXT.strip().replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": TEXT.encode("utf-16"),
    "spreadsheet": b'Tenant;API key;\n"red";"sk-red";\n;;\nblue,sk-blue==\n',
    "comments": b"# caf\xe9\n\n  red\tsk-red # ours\n#green sk-green\nblue\xc2\xa0 sk-blue== \n",
    "assignments": b"red: sk-red\nblue=sk-blue==\n",
    "repeated": 2 * TEXT.encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_the_key_file_is_read_as_people_save_it(form):
    assert parse_keys(FORMS[form]) == TENANTS


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("tenant key\n# none yet\n", "no keys"),
        ("sk-x1\n", "line 1: expected"),
        ("c2VjcmV0x1==\n", "line 1"),
        ("red sk-x1\nmy team sk-x2\n", "line 2: expected"),
        ("red sk-x1\0\0", "line 1: expected"),
        ("sk-x1 team-a\n", "tenant first"),
        ("Production gateway\nred sk-x1\n", "too weak"),
        ("red sk-x1\nblue sk-x1\n", "same key"),
        ("red sk-x1", "truncated"),
    ],
)
def test_an_invalid_key_file_is_refused_without_quoting_it(text, problem):
    with pytest.raises(ValueError, match=problem) as raised:
        parse_keys(text.encode())
    assert "x1" not in str(raised.value)


@pytest.mark.parametrize("length", [None, *range(len("red sk-red")), *range(len("red sk-red\nb"), len(TEXT) - 1)])
def test_a_missing_or_half_written_file_is_reported_once_and_never_reaches_envoy(tmp_path, caplog, length):
    file = tmp_path / "keys"
    file.write_text(TEXT)
    keys = ApiKeys("--api-keys-file", file)
    file.unlink()
    if length is not None:
        file.write_text(TEXT[:length])
    for _ in range(4):
        keys.refresh(EnvoyConfig({}, tmp_path))
    assert not list(tmp_path.glob("*.json"))
    assert caplog.text.count("the last valid version stays") == 1


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("serve 127.0.0.1:1 --api-keys-file=", "--api-keys-file is empty"),
        ("serve 127.0.0.1:1 --api-keys-file=absent", "cannot read absent"),
        ("serve 127.0.0.1:1 --tls-key=keys", "--tls-key needs --tls-cert"),
        ("serve 127.0.0.1:1 --tls-cert=keys", "PEM"),
        ("gateway a/b --api-keys-file=keys", "--api-keys-file needs --envoy-dir"),
        ("gateway a/b --envoy-dir=out --envoy-config=keys", "envoy.yaml is missing"),
    ],
)
def test_an_option_that_cannot_protect_the_listener_stops_the_start(tmp_path, monkeypatch, capsys, command, problem):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "keys").write_text(TEXT)
    assert main(command.split()) == 2
    assert problem in capsys.readouterr().err


@pytest.mark.parametrize(("host", "has_keys", "warns"), [("0.0.0.0", 0, 1), ("0.0.0.0", 1, 0), ("127.0.0.1", 0, 0)])
def test_serve_warns_beyond_loopback_without_keys(tmp_path, monkeypatch, capsys, host, has_keys, warns):
    monkeypatch.setattr("uvloop.run", lambda serving: serving.close())
    if has_keys:
        (tmp_path / "keys").write_text(TEXT)
        monkeypatch.setenv("TRIMTAB_API_KEYS_FILE", str(tmp_path / "keys"))
    assert main(["serve", "127.0.0.1:1", f"--listen={host}:0"]) == 0
    assert capsys.readouterr().err.count("without API keys") == warns

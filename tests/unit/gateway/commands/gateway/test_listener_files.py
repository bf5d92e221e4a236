"""The listener's options."""

import pytest
import yaml
from support.pages import ROOT

from trimtab_controller.cli import main

TEXT = "red sk-red\nblue sk-blue==\n"


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("serve 127.0.0.1:1 --api-keys-file=", "--api-keys-file is empty"),
        ("serve 127.0.0.1:1 --api-keys-file=./absent", "cannot read absent"),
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


@pytest.mark.parametrize(
    ("variable", "value", "is_private"),
    [
        pytest.param("KUBERNETES_SERVICE_HOST", "", True, id="a machine"),
        pytest.param("KUBERNETES_SERVICE_HOST", "10.0.0.1", False, id="a pod"),
        pytest.param("IN_TRIMTAB_IMAGE", "1", False, id="the image"),
        pytest.param(
            "TRIMTAB_ENVOY_CONFIG", f"{ROOT}/manifests/components/gateway/envoy.yaml", False, id="a given file"
        ),
    ],
)
def test_envoy_listens_on_loopback_by_default_outside_a_container(tmp_path, monkeypatch, variable, value, is_private):
    monkeypatch.setenv(variable, value)
    assert main(["gateway", "a/b", "--kubernetes=off", "--render-only", f"--envoy-dir={tmp_path}"]) == 0
    config = yaml.safe_load((tmp_path / "envoy.yaml").read_text())
    parts = (config["admin"], config["static_resources"]["listeners"][0])
    assert [part["address"]["socket_address"]["address"] == "127.0.0.1" for part in parts] == [is_private] * 2

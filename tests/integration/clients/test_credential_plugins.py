"""Real credential plugin processes behind a kubeconfig."""

import json
import os
import select
from contextlib import closing

import pytest
from support.eventually import PATIENCE_SECONDS
from support.scripted_api import Answer, ScriptedApi

from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError
from trimtab_common.kubernetes import credentials as kube_credentials
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.settings import Settings

pytestmark = pytest.mark.integration

API_VERSION = "client.authentication.k8s.io/v1"


def settings_with_plugin(folder, url, script, timeout_seconds):
    plugin = folder / "plugin"
    plugin.write_text(f"#!/bin/sh\n{script}\n")
    plugin.chmod(0o755)
    command = {"apiVersion": API_VERSION, "command": "./plugin", "args": ["a"], "env": [{"name": "PART", "value": "b"}]}
    kubeconfig = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": url}}],
        "users": [{"name": "test", "user": {"exec": command}}],
    }
    path = folder / "kubeconfig"
    path.write_text(json.dumps(kubeconfig))
    return Settings(kubernetes="kubeconfig", kubeconfig=str(path), kubernetes_timeout_seconds=timeout_seconds)


def test_a_plugin_gets_its_arguments_and_environment_and_renews_an_expired_token(tmp_path):
    status = {"token": "$1$PART$(wc -l < runs)", "expirationTimestamp": "2020-01-01T00:00:00Z"}
    credential = json.dumps({"apiVersion": API_VERSION, "kind": "ExecCredential", "status": status})
    with closing(ScriptedApi()) as api:
        api.handler = lambda _request: Answer(200, {})
        settings = settings_with_plugin(
            tmp_path, api.url, f"echo >> runs\ncat <<END\n{credential}\nEND", PATIENCE_SECONDS
        )
        with closing(KubeApi.connect(settings)) as kube:
            kube.get("/api", deadline=Deadline.after(PATIENCE_SECONDS))
    runs = len((tmp_path / "runs").read_text())
    assert runs > 1
    assert api.requests[0].headers["Authorization"] == f"Bearer ab{runs}"


@pytest.mark.realtime
def test_a_plugin_that_hangs_at_start_up_is_reported_and_killed_with_its_children(tmp_path, monkeypatch):
    monkeypatch.setattr(kube_credentials, "MIN_PLUGIN_SECONDS", 0.5)
    os.mkfifo(tmp_path / "alive")
    settings = settings_with_plugin(tmp_path, "http://127.0.0.1:1", "exec 3> alive\nsleep 600 &\nwait", 0.01)
    alive = os.open(tmp_path / "alive", os.O_RDONLY | os.O_NONBLOCK)
    try:
        with pytest.raises(ConfigError, match=r"credential plugin returned no token within 0\.5 s"):
            KubeApi.connect(settings)
        # The pipe becomes readable when the last process that holds it has ended.
        assert select.select([alive], [], [], PATIENCE_SECONDS)[0]
    finally:
        os.close(alive)

"""The picker understands the variables that the gateway's components set, and Envoy accepts all of them together."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml
from support.eventually import PATIENCE_SECONDS

from lab.cluster.certificates import Authority
from lab.gateway import CONFIG
from lab.ports import free_port
from lab.process import Process, tcp_ready


def read_variables(root):
    """Return the picker's variables with every component, and create its mount points under `root`."""
    objects = [yaml.safe_load(CONFIG.with_name("deployment.yaml").read_text())]
    for path in CONFIG.parents[1].glob("gateway-*/kustomization.yaml"):
        objects += [yaml.safe_load(entry["patch"]) for entry in yaml.safe_load(path.read_text())["patches"]]
    variables = {}
    for spec in (each["spec"] for each in objects if "template" in each["spec"]):
        (picker,) = spec["template"]["spec"]["initContainers"]
        variables |= {
            each["name"]: re.sub(r"^/(?=etc|run)", f"{root}/", each.get("value", "")) for each in picker["env"]
        }
        for mount in picker.get("volumeMounts", ()):
            Path(f"{root}{mount['mountPath']}").mkdir(parents=True)
    return variables


def test_envoy_accepts_the_configuration_with_every_component(tmp_path):
    variables = read_variables(tmp_path)
    variables["TRIMTAB_REDIS_URL"] = f"redis://127.0.0.1:{free_port()}"
    variables["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://127.0.0.1:{free_port()}"
    mounts = tmp_path / "etc/trimtab"
    shutil.copy(CONFIG, mounts / "envoy")
    Authority.create(mounts / "server-ca", "ca").issue("../tls/tls", "gateway", hosts=("localhost",))
    (mounts / "api-keys/keys").write_text("team key-of-the-client-0123456789\n")
    (mounts / "server-keys/keys").write_text("* key-of-the-servers\n")
    (mounts / "profiles/own.yaml").write_text("{apiVersion: trimtab/v1, kind: ServerProfile, name: gradio}\n")
    (mounts / "jobs-webhooks/secret").write_text("whsec_c2VjcmV0LW9mLXRoZS13ZWJob29rcy0wMTIzNDU2Nzg5\n")
    variables["TRIMTAB_JOBS_WEBHOOK_URLS"] = "http://127.0.0.1/hooks"
    port = free_port()
    command = [sys.executable, "-m", "controller", "gateway", "a/b", "--kubernetes=off", f"--listen=127.0.0.1:{port}"]
    command.append(f"--metrics-listen=127.0.0.1:{free_port()}")
    ready = tcp_ready("127.0.0.1", port)  # as the startup probe
    Process.start("the picker", command, log=tmp_path / "log", env=os.environ | variables, ready=ready).kill()

    rendered = tmp_path / "etc/envoy/envoy.yaml"
    envoy = Path(sys.executable).with_name("envoy")
    subprocess.run([envoy, "--mode", "validate", "-c", rendered], check=True, timeout=PATIENCE_SECONDS)
    for feature in ("DownstreamTlsContext", "ApiKeyAuth", "UpstreamTlsContext", "StdoutAccessLog", "OpenTelemetry"):
        assert feature in rendered.read_text()
    assert f"{tmp_path}/run/trimtab/" in rendered.read_text()

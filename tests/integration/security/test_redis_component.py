"""The command of the component `redis`, on a real Redis."""

import subprocess

import pytest
import redis
import yaml
from support.eventually import PATIENCE_SECONDS

from lab.ports import free_port
from lab.process import Process
from trimtab_common.manifests import manifests_folder

PASSWORD = """a "b' $c"""


def start_command(folder, password, port):
    _, stateful_set = yaml.safe_load_all((manifests_folder() / "components/redis/redis.yaml").read_text())
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    (folder / "password").write_text(f"{password}\n")
    env = {each["name"]: each["value"] for each in container["env"]} | {"PASSWORD_FILE": folder / "password"}
    local = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder)]
    return ["env", *(f"{name}={value}" for name, value in env.items()), *container["command"], *local]


def test_it_needs_its_password_and_keeps_a_write_when_it_is_killed(tmp_path):
    for count in (1, 2):
        port = free_port()
        log = tmp_path / f"{count}.log"
        command = start_command(tmp_path, PASSWORD, port)
        with (
            Process.start(
                "redis", command, log=log, ready=lambda log=log: "Ready to accept" in log.read_text()
            ) as server,
            redis.Redis(port=port, password=PASSWORD) as client,
            redis.Redis(port=port, retry=None) as stranger,
        ):
            assert client.incr("starts") == count
            assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
            assert client.config_get("lazyfree-lazy-expire") == {"lazyfree-lazy-expire": "yes"}
            with pytest.raises(redis.AuthenticationError):
                stranger.ping()
            server.kill()


def test_it_does_not_start_with_an_empty_password(tmp_path):
    command = start_command(tmp_path, "", free_port())
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    assert (result.returncode != 0, "trimtab-redis has none" in result.stderr) == (True, True)

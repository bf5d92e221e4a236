"""A marker secret in every setting that accepts one never appears in any output."""

import json
from dataclasses import fields

import pytest
import yaml
from support.daemon import Daemon
from support.eventually import eventually
from support.objects import Paths, deployment, hpa
from support.redis_lab import RedisServer
from support.refusing import refusing_socket
from support.teams import TeamPrometheus, policy, write

from trimtab_common import settings
from trimtab_controller.cli import main

pytestmark = pytest.mark.integration

SECRET = "hunter2"


def dump(client):
    """Everything that Redis holds, as text."""
    read = {b"string": client.get, b"hash": client.hgetall, b"zset": lambda k: client.zrange(k, 0, -1, withscores=True)}
    return "".join(f"{key}{read.get(client.type(key), client.type)(key)}" for key in client.scan_iter())


def secret_file(folder, name, text=SECRET):
    path = folder / name
    path.write_text(text)
    return path


class Settings:
    """The ways to give each secret: within a URL, and as a file. Each returns settings by field name."""

    def __init__(self, folder, redis, prometheus, emulator):
        self.redis, self.prometheus = redis, prometheus
        made = yaml.safe_load(emulator.kubeconfig.read_text())
        for user in made["users"]:
            user["user"] = {"token": SECRET}
        self.common = {
            "kubeconfig": secret_file(folder, "kubeconfig", yaml.safe_dump(made)),
            "kubernetes": "kubeconfig",
            "log_level": "debug",
            "prometheus_cert_file": secret_file(folder, "cert"),
            "prometheus_key_file": secret_file(folder, "key"),
        }
        self.folder = folder

    def urls(self):
        host = self.prometheus.url.removeprefix("http://")
        return {
            **self.common,
            "prometheus_url": f"http://u:{SECRET}@{host}",
            "redis_url": f"redis://:{SECRET}@127.0.0.1:{self.redis.port}/0",
        }

    def files(self):
        return {
            **self.common,
            "prometheus_url": self.prometheus.url,
            "prometheus_token_file": secret_file(self.folder, "token"),
            "redis_url": f"{self.redis.url}?password={SECRET}x",
            "redis_password_file": secret_file(self.folder, "password"),
        }

    def passwords(self):
        given = {name: value for name, value in self.files().items() if "token" not in name}
        return {
            **given,
            "prometheus_username": "u",
            "prometheus_password_file": secret_file(self.folder, "prometheus-password"),
        }


WAYS = ["urls", "files", "passwords"]
PAGES = ("/", "/metrics", "/readyz", "/healthz")


def leaks(texts):
    """Return the surroundings of the secret in each text that contains it."""
    return [text[max(0, text.index(SECRET) - 200) : text.index(SECRET) + 20] for text in texts if SECRET in text]


@pytest.fixture
def refusing_address():
    with refusing_socket() as address:
        yield address


@pytest.fixture
def add_secrets(tmp_path, emulator, refusing_address):
    """Protect an installation's Redis, write policies that hold secrets, and return the settings of one way."""

    def add(house, way, **spec):
        house.look.config_set("requirepass", SECRET)
        house.look.auth(SECRET)
        api, paths = emulator.api(), Paths("models")
        api.post(paths.deployments, deployment("one", 2))
        api.post(paths.hpas, hpa("one"))
        output = {
            "kind": "bullmq",
            "queue": "q",
            "urlFile": str(secret_file(tmp_path, "url", f"redis://:{SECRET}@{refusing_address}/0")),
        }
        broken = {
            "kind": "bullmq",
            "queue": "q",
            "urlFile": str(secret_file(tmp_path, "url2", f"redis://:{SECRET}/x@{refusing_address}/0")),
        }
        scaling = {"scaleTargetRef": {"name": "one"}, "minReplicas": {"from": 3, "to": 3}}
        signals = {"preset": "fastapi", "prometheus": f"http://u:{SECRET}@{refusing_address}"}
        write(
            house.policies,
            one=policy("one", scaling=scaling, concurrency={"queue": "one", "output": output}, **spec),
            two=policy("two", concurrency={"queue": "two", "output": broken}, **spec),
            three=policy("three", signals=signals, **spec),
        )
        given = getattr(Settings(tmp_path, house.redis, house.prometheus, emulator), way)()
        return {**given, "policies": house.policies, "journal": tmp_path / "journal"}

    return add


def test_every_secret_setting_is_covered_by_this_test(tmp_path, emulator):
    with TeamPrometheus() as prometheus:
        made = Settings(tmp_path, RedisServer(tmp_path / "redis"), prometheus, emulator)
        given = {name for way in WAYS for name in getattr(made, way)()}
    names = {field.name for field in fields(settings.Settings)}
    secret = {name for name in names if name.endswith(("_url", "_file")) and not name.endswith("ca_file")}
    assert secret | {"kubeconfig"} <= given


@pytest.mark.parametrize("way", WAYS)
def test_no_secret_appears_in_any_output(add_secrets, house, emulator, capfd, way):
    house.settings = add_secrets(house, way)
    controller = house.start_controller()
    house.assert_each_tick_publishes("two")
    assert house.seq("one")
    asked = house.prometheus.asked[-1][1]["Authorization"]
    assert asked.startswith(f"Bearer {SECRET}" if way == "files" else "Basic ")
    seen = [dump(house.look), *(controller.get(page)[1] for page in PAGES)]
    # Each system refuses, then is away: errors are where secrets get out.
    house.prometheus.say = lambda _: {"status": "error", "error": "no"}
    house.run_ticks(2)
    house.prometheus.stop()
    house.look.config_set("requirepass", "another")
    house.run_ticks(2)
    seen += [controller.get(page)[1] for page in PAGES]
    main(["validate", str(house.policies)])
    seen += capfd.readouterr()
    for command in ("plan", "plan -o json", "status", "status -o json", "explain one", "run --once"):
        done = house.command(*command.split())
        seen += [done.stdout, done.stderr]
    house.redis.kill()
    house.run_ticks(2)
    controller.stop()
    assert controller.lines("problem")
    seen += [json.dumps(controller.lines()), *capfd.readouterr()]
    seen += [path.read_text() for path in house.settings["journal"].iterdir()]
    api = emulator.api()
    seen += [json.dumps(api.get(path)) for path in (f"{Paths('models').hpas}/one", "/api/v1/namespaces/models/events")]
    assert leaks(seen) == []


@pytest.mark.parametrize("way", WAYS)
def test_the_process_prints_no_secret_from_start_to_stop(add_secrets, process_house, tmp_path, way):
    given = add_secrets(process_house, way, interval="4m")
    with Daemon(tmp_path, *(f"{settings.flag_name(name)}={value}" for name, value in given.items())) as daemon:
        eventually(daemon.ticks)
        seen = [daemon.get(page)[1] for page in PAGES]
    assert daemon.lines("started")
    assert leaks([*seen, daemon.text()]) == []


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("redis_url", f"redis://u:{SECRET}/x@HOST"),
        ("redis_url", f"redis://u:x#{SECRET}@HOST"),
        ("redis_url", f"redis://u:{SECRET}@127.0.0.1:port"),
        ("redis_url", f"rediss://HOST?ssl_password={SECRET}&nonsense=1"),
        ("prometheus_url", f"u:{SECRET}@HOST"),
        ("prometheus_url", f"http://HOST?token={SECRET}"),
        ("redis_url", f"redis://HOST?username={SECRET}&password={SECRET}&nonsense=1"),
    ],
)
def test_invalid_url_is_reported_without_its_secret(house, refusing_address, name, url):
    write(house.policies, one=policy("one"))
    house.settings[name] = url.replace("HOST", refusing_address)
    done = house.command("run", "--once")
    assert (done.returncode > 0, SECRET in done.stdout + done.stderr) == (True, False)

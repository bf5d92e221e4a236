"""Controller settings from flags, environment variables and secret files."""

from dataclasses import asdict, replace

import pytest

from trimtab_common.errors import ConfigError
from trimtab_common.settings import Settings, Url, read_secret, redact_url


def test_a_flag_wins_over_a_variable_and_a_variable_over_the_default():
    environ = {"TRIMTAB_REDIS_URL": "redis://a:1/0", "TRIMTAB_PROMETHEUS_URL": "http://p:1"}
    settings = Settings.load({"redis_url": "redis://b:2/0", "prometheus_url": None}, environ)
    assert (settings.redis_url, settings.prometheus_url, settings.listen) == (
        "redis://b:2/0",
        "http://p:1",
        "127.0.0.1:8080",
    )


@pytest.mark.parametrize(
    ("environ", "listen"),
    [
        pytest.param({}, "127.0.0.1:8080", id="a machine"),
        pytest.param({"KUBERNETES_SERVICE_HOST": "10.0.0.1"}, "0.0.0.0:8080", id="a pod"),
        pytest.param({"IN_TRIMTAB_IMAGE": "1"}, "0.0.0.0:8080", id="the image"),
        pytest.param({"IN_TRIMTAB_IMAGE": "1", "TRIMTAB_LISTEN": "[::1]:80"}, "[::1]:80", id="a given address"),
    ],
)
def test_the_controller_listens_on_all_interfaces_only_in_a_container(environ, listen):
    assert Settings.load({}, environ).listen == listen


@pytest.mark.parametrize(
    ("name", "value", "says"),
    [
        pytest.param("PROMETHEUS_URL", "localhost:9090", "not a valid http or https URL", id="url without a scheme"),
        pytest.param("PROMETHEUS_URL", "redis://x", "not a valid http or https URL", id="url of the wrong kind"),
        pytest.param(
            "REDIS_URL",
            "redis://:secret@host:99999999/0",
            "'redis://host:9999",
            id="port out of range, password hidden",
        ),
        pytest.param("REDIS_URL", "redis://u:secret/x@host", "%2F", id="password with a slash"),
        pytest.param("REDIS_URL", "redis://u:x#secret@host", "%23", id="password with a hash"),
        pytest.param("REDIS_URL", "rdis://host?password=secret", "not a valid redis", id="password as an option"),
        pytest.param("PROMETHEUS_URL", "http://host/x?token=secret", "not a valid http", id="options of Prometheus"),
        pytest.param("REDIS_TIMEOUT_SECONDS", "soon", "not a number of seconds", id="seconds as words"),
        pytest.param("REDIS_TIMEOUT_SECONDS", "0", "positive and finite", id="no time at all"),
        pytest.param("REDIS_TIMEOUT_SECONDS", "nan", "positive and finite", id="nan"),
        pytest.param("REDIS_TIMEOUT_SECONDS", "inf", "finite", id="for ever"),
        pytest.param("LEADER_ELECTION", "maybe", "neither true nor false", id="no boolean"),
        pytest.param("LOG_FORMAT", "xml", "not one of auto, json, console", id="no such choice"),
        pytest.param("LISTEN", "8080", "not in the form HOST:PORT", id="port alone"),
        pytest.param("LISTEN", "0.0.0.0:70000", "not in the form HOST:PORT", id="no such port"),
        pytest.param("REDIS_ULR", "redis://x", "no such setting", id="misspelt"),
    ],
)
def test_a_wrong_value_is_one_line_that_names_the_setting(name, value, says):
    with pytest.raises(ConfigError) as caught:
        Settings.load({}, {f"TRIMTAB_{name}": value})
    message = str(caught.value)
    assert says in message
    assert f"TRIMTAB_{name}" in message
    assert "\n" not in message
    assert "secret" not in message


def test_kubernetes_service_link_variables_are_ignored():
    links = {
        "TRIMTAB_SERVICE_HOST": "10.0.0.1",
        "TRIMTAB_PORT": "tcp://10.0.0.1:8080",
        "TRIMTAB_PORT_8080_TCP_ADDR": "x",
    }
    assert Settings.load({}, links) == Settings()


def test_credentials_are_stripped_from_urls_on_load():
    settings = Settings(redis_url="redis://user:s%2Fcret@host:6379/0", prometheus_url="http://u:secret@p:9090")
    assert (settings.redis_url, settings.redis_url.secrets["password"]) == ("redis://host:6379/0", "s/cret")
    assert settings.prometheus_url.secrets == {"username": "u", "password": "secret"}
    again = replace(settings, redis_timeout_seconds=9.0)
    assert again.redis_url.secrets == settings.redis_url.secrets
    assert "cret" not in f"{asdict(settings)} {settings}"


@pytest.mark.parametrize("option", ["password", "ssl_password"])
def test_secret_url_options_are_stripped(option):
    url = Url(f"redis://host/0?db=3&{option}=secret")
    assert (url, dict(url.secrets)) == ("redis://host/0?db=3", {option: "secret"})


def test_a_secret_is_read_without_its_newline_and_a_missing_one_is_one_line(tmp_path):
    (tmp_path / "token").write_text("abc\n")
    assert read_secret(str(tmp_path / "token"), "prometheus_token_file") == "abc"
    with pytest.raises(ConfigError, match=r"--prometheus-token-file .*No such file"):
        read_secret(str(tmp_path / "gone"), "prometheus_token_file")


def test_multi_line_secret_is_rejected_without_being_printed(tmp_path):
    (tmp_path / "token").write_text("hunter2\nhunter2")
    with pytest.raises(ConfigError, match="more than one line") as caught:
        read_secret(str(tmp_path / "token"), "prometheus_token_file")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("url", ["redis://host:1/0", "http://p/path", "unix:///run/redis.sock"])
def test_a_url_without_a_password_stays_as_it_is(url):
    assert Url(url) == redact_url(url) == url

"""The gateway's dashboard sums up a mixed fleet and its tenants, rendered in Chromium from `trimtab serve`."""

import requests
from integration.gateway.model_fleet import Fleet, Handler, post
from support.browser import shown, text_of
from support.eventually import PATIENCE_SECONDS, eventually

from lab.ports import free_port
from lab.serve import Serve

KEY = "sk-5be1c07a9d3f42e68b10"


class Metered(Handler):
    def reply(self, status, document):
        super().reply(status, {**document, "usage": {"prompt_tokens": 1200, "completion_tokens": 34}})


def test_a_server_that_never_answered_is_under_no_model_and_tenants_have_their_tokens(tmp_path):
    (tmp_path / "keys").write_text(f"version: 2\nsearch {KEY} metrics\n")
    absent = f"http://127.0.0.1:{free_port()}"
    with Fleet(tmp_path) as fleet:
        urls = [fleet.server(name, [name], Metered).url for name in "ab"]
        gateway = fleet.enter_context(Serve(tmp_path / "log", *urls, absent, f"--api-keys-file={tmp_path / 'keys'}"))
        eventually(lambda: post(gateway, headers={"X-Api-Key": KEY}, model="a").ok)

        def read():
            return requests.get(f"{gateway.url}/trimtab/services", auth=("", KEY), timeout=PATIENCE_SECONDS).json()

        eventually(lambda: read()["tenants"] and read()["unidentified"], describe=read)
        assert [[server["endpoint"] for server in each["servers"]] for each in read()["services"]] == [
            urls[:1],
            urls[1:],
        ]
        assert absent not in str(read()["services"])
        page, console = shown(f"http://me:{KEY}@127.0.0.1:{gateway.port}/trimtab/", tmp_path / "browser")
    assert console == []
    assert "services 2 servers up 2 of 3" in text_of(page)
    assert f"{absent} has never answered" in page
    assert "search 1,200 34 0" in text_of(page)


def test_a_server_that_never_started_counts_for_the_only_service_that_it_can_belong_to(tmp_path):
    absent = f"http://127.0.0.1:{free_port()}"
    with Fleet(tmp_path) as fleet:
        urls = [fleet.server(name, ["m"]).url for name in "ab"]
        named = f"dead=http://127.0.0.1:{free_port()}"
        gateway = fleet.enter_context(Serve(tmp_path / "log", *urls, absent, named))

        def read():
            document = requests.get(f"{gateway.url}/trimtab/services", timeout=PATIENCE_SECONDS).json()
            return {each["policy"]: each for each in document["services"]}

        eventually(lambda: post(gateway, model="m").ok)
        healths = [server["health"] for server in read()["serve/m"]["servers"]]
        assert healths == ["down", "healthy", "healthy"]
        response = requests.post(f"{gateway.url}/services/dead/predict", json={}, timeout=PATIENCE_SECONDS)
        assert response.json()["error"]["code"] == "server_unreachable"
        eventually(lambda: read()["serve/dead"]["sent"])
        page, console = shown(f"{gateway.url}/trimtab/#/dead", tmp_path / "browser")
    assert console == []
    assert "refused 0 failed 1 server down or unreachable: 1" in text_of(page)

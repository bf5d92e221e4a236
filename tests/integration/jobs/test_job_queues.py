"""Each service of `serve --jobs` has a queue, which outlasts its servers and the flags."""

from redis import Redis
from support.eventually import eventually
from support.job_server import JobServer, jsonl

from trimtab_common.state_dir import private_redis_url


def test_a_failed_job_is_tried_on_the_other_server(serve, server, stack):
    other = stack.enter_context(JobServer())
    other.statuses = server.statuses = [500]
    client = serve(server.url, other.url)
    assert client.wait(client.submit())["status"] == "succeeded"
    assert (len(server.requests), len(other.requests)) == (1, 1)


def test_a_job_waits_for_its_model_across_a_restart_and_delays_no_other(serve, stack, tmp_path):
    large, small = (stack.enter_context(JobServer(model=name)) for name in ("large", "small"))
    urls = tmp_path / "urls"
    urls.write_text(f"{large.url}\n{small.url}\n")
    large.statuses += [503] * 10_000
    client = serve(f"--url-file={urls}")
    eventually(lambda: len(client.call("GET", "/v1/models").json().get("data", ())) == 2)
    for name in ("serve/large", "serve/small"):
        eventually(lambda name=name: name in client.call("GET", "/trimtab/jobs/queues").text)
    waiting = client.submit(json={"model": "large"})
    eventually(lambda: len(large.requests) > 1)
    client.gateway.process.stop()

    urls.write_text(f"{small.url}\n")
    client = serve(f"--url-file={urls}")
    assert client.wait(client.submit(json={"model": "small"}))["status"] == "succeeded"
    large.statuses.clear()
    urls.write_text(f"{large.url}\n{small.url}\n")
    assert client.wait(waiting)["status"] == "succeeded"
    assert client.call("POST", "/predict", json={"model": "unlisted"}).status_code == 404  # probes both servers
    assert [call.body for call in small.requests] == [b'{"model": "small"}']


def test_files_that_were_stored_under_a_policys_name_are_served_without_it(serve, server, tmp_path):
    def upload():
        return client.call("POST", "/v1/files", data={"purpose": "batch"}, files={"file": jsonl([{}])}).json()["id"]

    client = serve(server.url)
    hidden = upload()
    with Redis.from_url(private_redis_url(tmp_path / "state")) as redis:
        for key in (*redis.keys("*}:file*"), *redis.keys("*}:chunks*")):
            redis.rename(key, key.replace(b"{serve/", b"{images/"))
        redis.delete(*redis.keys("*}:version"))  # as stored by 0.6.0
    visible = upload()
    client.gateway.process.stop()
    client = serve(server.url)
    assert {file["id"] for file in client.call("GET", "/v1/files").json()["data"]} == {hidden, visible}


def test_a_named_services_jobs_wait_for_that_name_and_move_with_it(serve, server, stack, tmp_path):
    client = serve(f"Images={server.url}")
    eventually(lambda: client.call("POST", "/trimtab/jobs/pause?service=images").ok)
    location = client.submit()
    client.gateway.process.stop()

    images = stack.enter_context(JobServer())
    urls = tmp_path / "urls"
    urls.write_text(f"speech={server.url}\n")
    client = serve(f"--url-file={urls}")
    eventually(lambda: client.call("POST", "/trimtab/jobs/resume").ok)
    eventually(lambda: "images=URL" in client.call("GET", "/trimtab/jobs/queues").text)
    urls.write_text(f"speech={server.url}\nart={images.url}\nimages={images.url}\n")
    assert client.wait(location)["status"] == "succeeded"
    assert (len(images.requests), len(server.requests)) == (1, 0)


def test_a_job_for_a_model_that_two_services_have_is_bound_to_neither(serve, stack):
    first, second = (stack.enter_context(JobServer(model="m")) for _ in range(2))
    client = serve(f"a={first.url}", f"b={second.url}")
    eventually(lambda: client.call("GET", "/trimtab/api/jobs").text.count('"m"') == 2)
    eventually(lambda: "serve/b" in client.call("GET", "/trimtab/jobs/queues").text)
    jobs = [client.wait(client.submit(json={"model": "m"}, headers=each)) for each in ({}, {"X-Trimtab-Service": "b"})]
    assert [(job["status"], job["service"]) for job in jobs] == [("succeeded", "serve/jobs"), ("succeeded", "serve/b")]

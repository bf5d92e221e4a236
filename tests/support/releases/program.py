"""A queue process for support/releases.py. Calls arrive as JSON lines, and each runs in its own thread.
A job is named by its id.

The handler of `work` sleeps for `job_seconds` and returns "did PAYLOAD". Under the policy's name in Redis it records
`ran` (the ids it received), `running` (active handlers) and `most` (their peak).
"""

import json
import sys
import threading
import time

from redis import Redis

from trimtab import RequestQueue
from trimtab.queue import Job

url, policy, options = sys.argv[1:]
options = json.loads(options)
job_seconds = options.pop("job_seconds", 0.0)
queue = RequestQueue(policy, redis=url, **options)
redis = Redis.from_url(url)
stop = threading.Event()
workers = []
taken = {}
speaking = threading.Lock()
MOST = (
    "local n = redis.call('INCRBY', KEYS[1], 1) if n > tonumber(redis.call('GET', KEYS[2]) or "
    "0) then redis.call('SET', KEYS[2], n) end"
)


def handler(job):
    redis.rpush(f"{policy}:ran", job.id)
    redis.eval(MOST, 2, f"{policy}:running", f"{policy}:most")
    try:
        time.sleep(job_seconds)
        if job.payload.startswith(b"fails at first") and job.attempt == 1:
            raise RuntimeError("as agreed")
        return b"did " + job.payload
    finally:
        redis.decr(f"{policy}:running")


def work(threads=1):
    worker = threading.Thread(
        target=queue.work, args=(handler,), kwargs={"threads": threads, "stop": stop, "signals": False}
    )
    worker.start()
    workers.append(worker)


def end():
    stop.set()
    for worker in workers:
        worker.join()


def plain(value):
    if isinstance(value, Job):
        taken[value.id] = value
        return {"id": value.id, "payload": plain(value.payload), "attempt": value.attempt}
    if isinstance(value, bytes):
        return value.decode("latin-1")
    if isinstance(value, list | tuple):
        return [plain(part) for part in value]
    return (
        {name: plain(getattr(value, name)) for name in value.__dataclass_fields__}
        if hasattr(value, "__dataclass_fields__")
        else value
    )


def run(number, name, args, named):
    try:
        method = {"work": work, "stop": end}.get(name) or getattr(queue, name)
        if name == "enqueue":
            args = [args[0].encode("latin-1")]
        elif name in ("complete", "fail"):
            args = [taken[args[0]], *(part.encode("latin-1") if name == "complete" else part for part in args[1:])]
        value, error = plain(method(*args, **named)), None
    except Exception as raised:  # noqa: BLE001 - for the test to look at
        value, error = None, [type(raised).__name__, str(raised)]
    with speaking:
        sys.stdout.write(json.dumps([number, value, error], default=str) + "\n")
        sys.stdout.flush()


for line in sys.stdin:
    threading.Thread(target=run, args=json.loads(line), daemon=True).start()

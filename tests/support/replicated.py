"""The ways in which six clients reach three replicas: directly, and through `serve` with and without flags."""

from contextlib import contextmanager

from support.eventually import eventually

from lab.serve import Serve

CLIENTS = 6
DIRECT = "direct"
DEFAULTS = "defaults"
ONE_SLOT = "one-slot"
ONE_SLOT_AND_KEY = "one-slot-and-key"
SETUPS = (DIRECT, DEFAULTS, ONE_SLOT_AND_KEY)
APPLICATION_KEY = "sk-app-5be1c07a9d3f42e68b10"


def key_of(setup):
    return APPLICATION_KEY if setup == ONE_SLOT_AND_KEY else ""


def headers_of(setup):
    return {"Authorization": f"Bearer {key_of(setup)}"} if key_of(setup) else {}


@contextmanager
def client_urls(setup, urls, folder):
    """Yield the URL that each client calls. Without a gateway, the clients are dealt to the replicas in turn."""
    if setup == DIRECT:
        yield [urls[number % len(urls)] for number in range(CLIENTS)]
        return
    flags = [] if setup == DEFAULTS else ["--slots=1"]
    if key := key_of(setup):
        (folder / "keys").write_text(f"version: 2\napp {key}\n")
        flags.append(f"--api-keys-file={folder / 'keys'}")
    with Serve(folder / "serve.log", *urls, *flags) as gateway:
        try:
            eventually(lambda: all(f"{url} is up" in gateway.output() for url in urls))
            yield [gateway.url] * CLIENTS
        finally:
            print(gateway.output())  # noqa: T201 - pytest shows it if the test fails

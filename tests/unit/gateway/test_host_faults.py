"""A full disk, a cleaner of temporary files, and a SIGHUP that reaches the child processes."""

import errno
import fcntl
import json
import os

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab_gateway.envoy_config import reserved_file
from trimtab_gateway.envoy_config.api_keys import ApiKeys
from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.runtime.child_process import start_child
from trimtab_gateway.standalone.folder import private_folder


def test_a_full_disk_delays_new_keys_but_no_revocation(tmp_path, monkeypatch):
    def refuse_growth(path, size_bytes):
        if not path.exists() or path.stat().st_size < size_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")

    def write_keys(names):
        file.write_text("".join(f"{name} sk-{name}\n" for name in names))

    def apply(names):
        write_keys(names)
        for _ in range(2):
            keys.refresh(config)

    def published():
        (resource,) = json.loads((tmp_path / "api_keys.json").read_text())["resources"]
        return {each["client"].removesuffix(" application") for each in resource["typed_config"]["credentials"]}

    file = tmp_path / "keys"
    write_keys("abcd")
    config = EnvoyConfig({}, tmp_path)
    keys = ApiKeys("--api-keys-file", file)
    keys.publish(config)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(reserved_file, "_pad", refuse_growth)
        for names in ("bcd", "cd", "cdef"):
            apply(names)
            assert published() == set(names)
        with pytest.raises(OSError, match="No space"):
            apply("defgh")
        assert published() == set("def")
    keys.refresh(config)
    assert published() == set("defgh")


def test_a_deleted_file_is_restored_in_its_last_version(tmp_path):
    config = EnvoyConfig({}, tmp_path)
    config.write_file("routes.json", "1")
    path = config.write_file("routes.json", "2")
    path.unlink()
    config.restore_files()
    assert path.read_text() == "2"


def test_the_folder_has_the_lock_that_systemd_tmpfiles_respects():
    with private_folder() as folder:
        descriptor = os.open(folder, os.O_RDONLY)
        with pytest.raises(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(descriptor)
    assert not folder.exists()


def test_a_child_ignores_sighup_from_its_start():
    assert start_child(["/bin/sh", "-c", "kill -HUP $$"]).wait(PATIENCE_SECONDS) == 0

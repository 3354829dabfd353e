"""The broker service reports why Mosquitto fails. A stolen hub controls only four files, until it is replaced."""

from __future__ import annotations

import errno
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.monitored_fleet import small_disk
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE

from fleetfed.broker import apparmor, service
from fleetfed.broker.service import BrokerService, BrokerServiceConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import DISK
from fleetfed.shared.trust.identity import KEY_FILE
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.hub import LOCKED_OUT_FILE, OTHER_SITES_FILE, SERVED_SITES_FILE, HubReply

BUSY_MOSQUITTO = """#!/bin/sh
trap '' TERM
cat "$(dirname "$2")/acl" > "$(dirname "$2")/../loading"
exec sleep 60
"""
"""A Mosquitto that never finishes loading its access list, and ignores the request to stop."""


class Site:
    """A broker service whose hub answers with ``files``."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path, self.state, self.files = path, path / "state", dict[str, bytes]()
        self._monkeypatch = monkeypatch
        self.port = free_port()
        self.state.mkdir()
        SigningKey.generate().save(path / KEY_FILE)
        program = path / "mosquitto"
        program.write_text(BUSY_MOSQUITTO)
        program.chmod(0o755)
        hub = SimpleNamespace(request=lambda _: repr(self.files).encode(), ask=lambda *_: HubReply(files=self.files))
        monkeypatch.setattr(service, "HubClient", lambda *_: hub)
        monkeypatch.setattr(service, "client_context", lambda *_, **__: None)
        monkeypatch.setattr(service, "find_mosquitto", lambda: program)
        monkeypatch.setattr(service, "probe_version", lambda: (2, 0, 11))
        monkeypatch.setattr(service, "_STOP_TIMEOUT_SECONDS", 0.05)
        monkeypatch.setattr(service, "_WRITE_RETRY_SECONDS", 0.0)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE

        def tick(_seconds: float) -> None:
            if is_done():
                raise KeyboardInterrupt
            assert time.monotonic() < deadline
            time.sleep(0.01)

        self._monkeypatch.setattr(service, "time", SimpleNamespace(sleep=tick, monotonic=time.monotonic))
        settings = BrokerServiceConfig(
            identity=self.path, state=self.state, hub="https://hub", every=0.01, host="127.0.0.1", port=self.port
        )
        with pytest.raises(KeyboardInterrupt):
            BrokerService(settings).run()

    def problem(self) -> str:
        """Return what a health check shows."""
        return json.loads((self.state / "status.json").read_text())["not_ready_reason"]

    def loading(self) -> bytes:
        """Return the access list that Mosquitto was last started with."""
        path = self.path / "loading"
        return path.read_bytes() if path.exists() else b""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(tmp_path, monkeypatch)


def files_of(hub: bytes) -> dict[str, bytes]:
    return {"ca.pem": hub, "crl.pem": hub, "acl": hub}


def test_the_hub_chooses_neither_file_names_nor_the_configuration(site: Site) -> None:
    site.files = files_of(b"hub") | dict.fromkeys(("../escaped", "mosquitto.conf", "extra"), b"plugin /evil.so")
    site.run_until(lambda: site.loading() == b"hub")
    assert not (site.path / "escaped").exists()
    assert not (site.state / "extra").exists()
    assert "evil" not in (site.state / "mosquitto.conf").read_text()


def test_an_incomplete_response_is_reported_and_changes_no_file(site: Site) -> None:
    site.files = {"ca.pem": b"hub"}
    site.run_until(lambda: "lacks crl.pem, acl" in json.loads((site.state / "status.json").read_text())["hub_problem"])
    assert not (site.state / "ca.pem").exists()


@pytest.mark.long
def test_a_new_hub_replaces_an_access_list_that_never_finishes_loading(site: Site) -> None:
    def replace_the_hub() -> bool:
        if site.loading() == b"stolen":
            site.files = files_of(b"new")
        return site.loading() == b"new"

    site.files = files_of(b"stolen")
    site.run_until(replace_the_hub)
    assert {name: (site.state / name).read_bytes() for name in site.files} == files_of(b"new")


@pytest.mark.long_cases
@pytest.mark.parametrize(("other_sites", "restarts"), [(b"_ north", True), (b"_ south", False)])
def test_mosquitto_restarts_only_if_one_of_its_sites_gets_its_own_broker(
    site: Site, monkeypatch: pytest.MonkeyPatch, other_sites: bytes, restarts: bool
) -> None:
    def replace_the_gateway() -> bool:
        installed = (site.state / "acl").read_bytes() if site.loading() else b""
        if installed == b"hub":
            site.files = files_of(b"hub") | {"acl": b"revoked"}
        elif installed == b"revoked":
            site.files = files_of(b"hub") | {"acl": b"replaced", OTHER_SITES_FILE: other_sites}
        return installed == b"replaced" and (site.loading() == b"replaced" or not restarts)

    (site.path / "mosquitto").write_text(BUSY_MOSQUITTO.replace("TERM", "TERM HUP"))
    monkeypatch.setattr(BrokerService, "_port_is_open", lambda self: self._mosquitto is not None and site.loading())
    site.files = files_of(b"hub") | {SERVED_SITES_FILE: b"main north"}
    site.run_until(replace_the_gateway)
    assert site.loading() == (b"replaced" if restarts else b"hub")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("lockouts", "starts"),
    [
        pytest.param([b"", b"d-1 d-2", b"d-2 d-1"], [0, 1], id="a batch begins"),
        pytest.param([b"d-1 d-2 d-3", b"d-1 d-2 d-3", b"", b""], [0, 2], id="a batch ends"),
        pytest.param([b"d-1", b"d-2", b"d-2"], [0, 1], id="one ends and another begins"),
        pytest.param([None, None, b""], [0], id="an older hub sends no list until its upgrade"),
    ],
)
def test_mosquitto_restarts_once_for_each_batch_of_lockouts(
    site: Site, monkeypatch: pytest.MonkeyPatch, lockouts: list[bytes | None], starts: list[int]
) -> None:
    def files(step: int) -> dict[str, bytes]:
        listed = lockouts[step]
        return files_of(b"hub") | {"acl": b"%d" % step} | ({} if listed is None else {LOCKED_OUT_FILE: listed})

    def take_the_next_step() -> bool:
        if not started:
            return False
        installed = int((site.state / "acl").read_bytes())
        site.files = files(min(installed + 1, len(lockouts) - 1))
        return installed == len(lockouts) - 1

    def start(self: BrokerService) -> None:
        started.append(int((site.state / "acl").read_bytes()))
        self._mosquitto = mock.create_autospec(subprocess.Popen, instance=True)
        self._mosquitto.poll.return_value = None

    started: list[int] = []
    monkeypatch.setattr(BrokerService, "_start_mosquitto", start)
    monkeypatch.setattr(BrokerService, "_port_is_open", lambda _: True)
    site.files = files(0)
    site.run_until(take_the_next_step)
    assert started == starts


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("before", "after", "restarts"),
    [
        pytest.param(b"", b"d-1", True, id="begins"),
        pytest.param(b"d-1", b"", True, id="ends"),
        pytest.param(b"d-1", b"d-1", False, id="lasts"),
        pytest.param(None, b"d-1", True, id="begins, and an older service stored no list"),
        pytest.param(None, b"", False, id="none, and an older service stored no list"),
    ],
)
def test_lockout_that_changed_while_the_service_was_down_restarts_mosquitto(
    site: Site, monkeypatch: pytest.MonkeyPatch, before: bytes | None, after: bytes, restarts: bool
) -> None:
    def answer_once_mosquitto_runs() -> bool:
        if site.loading() == b"hub":
            site.files = files_of(b"hub") | {"acl": b"new", LOCKED_OUT_FILE: after}
        return (site.state / "acl").read_bytes() == b"new" and (site.loading() == b"new" or not restarts)

    (site.path / "mosquitto").write_text(BUSY_MOSQUITTO.replace("TERM", "TERM HUP"))
    monkeypatch.setattr(BrokerService, "_port_is_open", lambda self: self._mosquitto is not None and site.loading())
    site.files = files_of(b"hub") | {LOCKED_OUT_FILE: before or b""}
    site.run_until(lambda: site.loading() == b"hub")
    if before is None:
        (site.state / LOCKED_OUT_FILE).unlink(missing_ok=True)
    (site.path / "loading").unlink()
    site.files = {}
    with mock.patch.object(subprocess, "Popen", wraps=subprocess.Popen) as starts:
        site.run_until(answer_once_mosquitto_runs)
    assert starts.call_count == 1 + restarts


@pytest.mark.long
@pytest.mark.parametrize("change", [{}, {LOCKED_OUT_FILE: b"d-1"}, {"ca.pem": b"new"}], ids=["list", "lockout", "CA"])
def test_full_disk_neither_stops_mosquitto_nor_loses_the_new_files(
    site: Site, monkeypatch: pytest.MonkeyPatch, change: dict[str, bytes]
) -> None:
    def write_unless_full(path: Path, *parts: bytes, mode: int) -> None:
        # The first files of an installation still fit.
        if is_full and ".pem" not in path.name:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(path, *parts, mode=mode)

    def installed() -> dict[str, bytes]:
        return {name: (site.state / name).read_bytes() for name in old}

    def reports_the_disk() -> bool:
        if site.loading():
            site.files = new
        return site.problem().endswith(str(site.state)) and site.files == new

    def free_space_once_reported() -> bool:
        nonlocal is_full
        is_full = is_full and not reports_the_disk()
        return not is_full and not site.problem()

    old = files_of(b"hub") | {LOCKED_OUT_FILE: b""}
    new = old | {"crl.pem": b"new", "acl": b"new"} | change
    is_full = False
    write = DISK.write
    monkeypatch.setattr(DISK, "write", write_unless_full)
    (site.path / "mosquitto").write_text(BUSY_MOSQUITTO.replace("TERM", "TERM HUP"))
    monkeypatch.setattr(BrokerService, "_port_is_open", lambda self: self._mosquitto is not None and site.loading())
    site.files = old
    site.run_until(site.loading)

    # The service restarts on the full disk, and then gets new files.
    is_full = True
    site.files = {}
    (site.path / "loading").unlink()
    with mock.patch.object(subprocess, "Popen", wraps=subprocess.Popen) as starts:
        site.run_until(reports_the_disk)
    assert starts.call_count == 1
    assert installed() == old
    assert not list(site.state.glob(".*"))

    site.run_until(free_space_once_reported)
    assert installed() == new


@pytest.mark.long
def test_status_on_a_really_full_disk_names_the_problem(site: Site) -> None:
    def fill_the_disk() -> bool:
        if site.loading() and not filler.exists():
            with suppress(OSError):
                filler.write_bytes(bytes(32 << 20))
            site.files = files_of(b"new")
        return os.strerror(errno.ENOSPC) in site.problem()

    filler = site.state / "filler"
    site.files = files_of(b"hub")
    with small_disk(site.state):
        site.run_until(fill_the_disk)
        assert (site.state / "ca.pem").read_bytes() == b"hub"


def test_status_and_log_repeat_the_error_of_a_real_mosquitto(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    (site.path / "mosquitto").write_text(f"#!/bin/sh\nexec {require('mosquitto')} -c /missing.conf")
    site.files = files_of(b"hub")
    site.run_until(lambda: (site.state / "status.json").exists() and "exited" in site.problem())
    assert site.problem().startswith("Mosquitto exited with code 3: Error: Unable to open config file")
    assert "/missing.conf" in capsys.readouterr().err


def test_failed_start_under_apparmor_names_the_line_to_add(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apparmor, "PROFILES_DIRECTORY", site.path)
    (site.path / "mosquitto").write_text("#!/bin/sh\nprintf '17: Error: denied.\\n17: terminating\\n' >&2; exit 3")
    site.files = files_of(b"hub")
    site.run_until(lambda: (site.state / "status.json").exists() and "exited" in site.problem())
    assert "code 3: Error: denied. If AppArmor" in site.problem()
    assert f"/** r,` to {site.path}/local/mosquitto" in site.problem()


def test_status_names_a_port_that_is_in_use(site: Site) -> None:
    site.files = files_of(b"hub")
    with socket.create_server(("127.0.0.1", site.port)), pytest.raises(ConfigError):
        site.run_until(lambda: False)
    assert f"another program listens on port {site.port}" in site.problem()

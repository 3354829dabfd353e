"""What a stolen hub can do to a site's broker: nothing beyond three files, and nothing after its replacement."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.waiting import PATIENCE

from fleetfed.broker import service
from fleetfed.broker.service import BrokerService, BrokerServiceConfig
from fleetfed.shared.trust.identity import KEY_FILE
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.hub import HubReply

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
        self.state.mkdir()
        SigningKey.generate().save(path / KEY_FILE)
        program = path / "mosquitto"
        program.write_text(BUSY_MOSQUITTO)
        program.chmod(0o755)
        hub = SimpleNamespace(request=lambda _: repr(self.files).encode(), ask=lambda *_: HubReply(files=self.files))
        monkeypatch.setattr(service, "HubClient", lambda *_: hub)
        monkeypatch.setattr(service, "client_context", lambda *_, **__: None)
        monkeypatch.setattr(service, "find_mosquitto", lambda: program)
        monkeypatch.setattr(service, "probe", lambda: (2, 0, 11))
        monkeypatch.setattr(service, "_STOP_PATIENCE", 0.05)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE

        def tick(_seconds: float) -> None:
            if is_done():
                raise KeyboardInterrupt
            assert time.monotonic() < deadline
            time.sleep(0.01)

        self._monkeypatch.setattr(service, "time", SimpleNamespace(sleep=tick, monotonic=time.monotonic))
        settings = BrokerServiceConfig(
            identity=self.path, state=self.state, hub="https://hub", every=0.01, host="127.0.0.1", port=free_port()
        )
        with pytest.raises(KeyboardInterrupt):
            BrokerService(settings).run()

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


def test_a_new_hub_replaces_an_access_list_that_never_finishes_loading(site: Site) -> None:
    def replace_the_hub() -> bool:
        if site.loading() == b"stolen":
            site.files = files_of(b"new")
        return site.loading() == b"new"

    site.files = files_of(b"stolen")
    site.run_until(replace_the_hub)
    assert {name: (site.state / name).read_bytes() for name in site.files} == files_of(b"new")

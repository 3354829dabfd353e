"""Covers the owner's pause and consent: the file, the commands, and a running device."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.device_site import Site, write_data

from fleetfed.device import config, worker
from fleetfed.device.participation import consent
from fleetfed.shared.wire.messages import MemberState
from tests.device.command import run


def test_timed_pause_expires_without_granting_consent(tmp_path: Path) -> None:
    file = tmp_path / "consent.json"

    def paused(now: int) -> tuple[bool, ...]:
        return tuple(bool(consent.pause_reason(file, required=required, now=now)) for required in (False, True))

    assert paused(1) == (False, True)
    consent.pause(file, until=100)
    assert (paused(99), paused(100)) == ((True, True), (False, True))
    consent.resume(file, now=50)
    assert paused(51) == (False, False)
    consent.pause(file, until=100)
    assert (paused(99), paused(100)) == ((True, True), (False, False))
    consent.pause(file)
    assert paused(2**50) == (True, True)


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"paused": "yes"}', b'{"pause": true}'])
def test_a_corrupt_file_pauses_the_device_and_can_be_replaced(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "consent.json"
    file.write_bytes(content)
    assert f"cannot read {file}" in consent.pause_reason(file, required=False, now=1)
    consent.pause(file, until=1)
    assert not consent.pause_reason(file, required=False, now=1)


def test_config_copy_with_another_state_directory_keeps_the_consent_file(directory: Path) -> None:
    loaded = config.load(directory / "device.toml")
    assert replace(loaded, state=directory / "other").consent_file == loaded.state / "consent.json"


@pytest.mark.parametrize(("until", "words"), [("soon", "expected a time"), ("2001-01-01", "is in the past")])
def test_pause_with_an_invalid_until_time_is_rejected(
    directory: Path, capsys: pytest.CaptureFixture[str], until: str, words: str
) -> None:
    with pytest.raises(SystemExit):
        run("pause", "--config", directory / "device.toml", "--until", until)
    assert words in capsys.readouterr().err
    assert not config.load(directory / "device.toml").consent_file.exists()


@pytest.mark.long
def test_device_sends_no_information_about_its_data_before_consent(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(consent, "POLL_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.02)
    (site.directory / "data.npz").unlink()
    stop = site.thread(text='[data]\npath = "data.npz"\n[consent]\nrequired = true')
    file = site.directory / "device.toml"
    site.publish_model()
    site.next_plan()
    site.wait_status(lambda s: s["not_ready"] and s["state"] == "waiting" and s["model_version"])
    site.gateway.wait(lambda: "d-1" in site.gateway.presence)
    presence = site.gateway.presence["d-1"]
    assert (presence.state, presence.problem) == (MemberState.RESTING, "paused")
    write_data(site.directory)
    assert not site.wait_status(lambda s: not s["not_ready"])["rounds"]

    assert run("resume", "--config", file) == 0
    site.update()
    stop()
    assert run("pause", "--config", file, "--until", "2040-01-10T08:00Z") == 0
    capsys.readouterr()
    assert run("status", "--config", file, "--json") == 0
    assert json.loads(capsys.readouterr().out)["paused"].endswith("until 2040-01-10 08:00:00 UTC")

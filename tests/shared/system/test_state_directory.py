"""A state directory of another format is named as such."""

from __future__ import annotations

import json
import logging
from pathlib import Path

import pytest

from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import StorageError
from fleetfed.shared.system import state_directory
from fleetfed.shared.system.files import add_checksum
from fleetfed.shared.system.state_directory import check_format
from fleetfed.shared.version import FORMAT_VERSION, software_version


@pytest.mark.parametrize("replaceable", [None, ["*"]])
@pytest.mark.parametrize(
    ("name", "content"),
    [("status.json", b'{"software": "fleetfed-gateway 0.1.0"}'), ("format", add_checksum(b"3 0.3.0\n"))],
)
def test_a_directory_of_an_unreleased_format_is_rejected_and_left_unchanged(
    tmp_path: Path, name: str, content: bytes, replaceable: list[str] | None
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(StorageError, match=r"before the first release .* set up the fleet again"):
        check_format(tmp_path, replaceable=replaceable)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {name: content}


def test_a_directory_that_lost_its_marker_stays_usable_whatever_version_a_member_claims(tmp_path: Path) -> None:
    status = {"software": software_version("gateway"), "members": [{"software": "fleetfed-device 0.1.0"}]}
    (tmp_path / "status.json").write_text(json.dumps(status))
    check_format(tmp_path, replaceable=None)
    assert (tmp_path / "format").exists()


def test_irreplaceable_state_of_a_later_format_is_rejected_with_its_version(tmp_path: Path) -> None:
    (tmp_path / "format").write_bytes(add_checksum(b"99 9.0.0\n"))
    with pytest.raises(StorageError, match=r"has format 99, .* Run FleetFed 9\.0\.0"):
        check_format(tmp_path, replaceable=None)


def test_a_device_discards_the_state_of_another_format_but_not_its_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as newer:
        newer.setattr(state_directory, "FORMAT_VERSION", FORMAT_VERSION + 1)
        store = DeviceStore(tmp_path)
        store.raise_floor(7)
        store.save_revocations(b"list")
        (tmp_path / "optimizer.bin").touch()
        store.debit("fleet", PrivacySpending(participations=2))
        store.close()
    with caplog.at_level(logging.WARNING):
        store = DeviceStore(tmp_path)
    store.close()
    assert f"has format {FORMAT_VERSION + 1}" in caplog.text
    assert (store.floor, store.revocations(), store.spending("fleet").participations) == (7, b"list", 2)
    assert not (tmp_path / "optimizer.bin").exists()

"""A state directory of another format is named as such."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import StorageError
from fleetfed.shared.system import state_directory
from fleetfed.shared.system.files import add_checksum
from fleetfed.shared.system.state_directory import check_format
from fleetfed.shared.version import FORMAT_VERSION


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

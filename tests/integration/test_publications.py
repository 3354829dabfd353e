"""Covers versions that operators publish: they reach devices as patches and are the published file to the last byte."""

from __future__ import annotations

import hashlib
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.local_fleet import LocalFleet, running

from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.wire.messages import Command


def improved(fleet: LocalFleet, path: Path, by: float) -> Path:
    """The first model after a little more training, with its card."""
    data, table = bytearray(fleet.model.read_bytes()), fleet.card.table
    write_weights(data, table, read_weights(data, table) * np.float32(1 + by))
    path.write_bytes(data)
    path.with_suffix(".card").write_bytes(fleet.model.with_suffix(".card").read_bytes())
    return path


@pytest.mark.slow
@pytest.mark.smoke
async def test_republished_model_and_rollback_are_distributed_as_patches(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", devices=2, cohort=2, width=400) as fleet:
        first = await fleet.held_by_all(1)
        for version in (2, 3):
            file = improved(fleet, tmp_path / f"{version}.tflite", by=version * 1e-6)
            row = await fleet.publish(file)
            assert 0 < row["patch_bytes"] < file.stat().st_size / 3
            # There is no whole file of this version: whoever has it patched it.
            assert row["full_bytes"] == 0
            assert await fleet.held_by_all(version) == hashlib.sha256(file.read_bytes()).hexdigest()
        row = await fleet.ask(Command.MODEL_ROLLBACK, version=1)
        assert (row["patch_bytes"] > 0, row["full_bytes"]) == (True, 0)
        assert await fleet.held_by_all(4) == first

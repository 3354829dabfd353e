"""Covers random kills of any process, brokers included: every device learns truly what became of its update."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing import random_kills
from fleetfed_testing.engines import MosquittoBroker


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("broker", ["embedded", "mosquitto"])
async def test_every_device_receives_its_update_result_despite_random_kills(tmp_path: Path, broker: str) -> None:
    engine = MosquittoBroker() if broker == "mosquitto" else None
    report = await random_kills.run(tmp_path / "fleet", seconds=45, devices=4, cohort=2, engine=engine)
    assert report.wrong == []
    assert report.told == report.accepted >= report.counted > 0

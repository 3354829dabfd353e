"""Covers a fleet of processes of which one member is behind a slow link that breaks during an upload."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from fleetfed_testing.waiting import PATIENCE

from bench import ROOT
from bench.traffic import slow_link
from fleetfed.shared.wire import limits


@pytest.mark.slow
@pytest.mark.parametrize("member", ["device", "gateway"])
async def test_an_upload_resumes_where_the_link_broke(
    member: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(slow_link, "PARAMETERS", 5 * slow_link.PARAMETERS)
    monkeypatch.setattr(slow_link, "OTHER_BYTES", 4096)
    measurement = slow_link.Measurement(member, "embedded", 8000, tmp_path)
    link = measurement.link
    async with asyncio.timeout(2 * PATIENCE):
        running = asyncio.create_task(measurement.run())
        await slow_link.until(lambda: link.carried["up"] > 3 * limits.CHUNK_DATA_BYTES or running.done())
        link.cut()
        await running
    assert link.connections == 2
    assert link.carried["up"] < measurement.update_bytes + 2.2 * limits.CHUNK_DATA_BYTES

"""Covers a fleet of processes of which one member is behind a slow link that breaks during an upload."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from fleetfed_testing.waiting import PATIENCE

from fleetfed.shared.wire import limits

BENCH = Path(__file__).parents[2] / "bench"


@pytest.mark.slow
@pytest.mark.parametrize("member", ["device", "gateway"])
async def test_an_upload_resumes_where_the_link_broke(
    member: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(BENCH)
    monkeypatch.setenv("PYTHONPATH", str(BENCH))
    bench = pytest.importorskip("slow_link")
    monkeypatch.setattr(bench, "PARAMETERS", 5 * bench.PARAMETERS)
    monkeypatch.setattr(bench, "OTHER_BYTES", 4096)
    measurement = bench.Measurement(member, "embedded", 8000, tmp_path)
    link = measurement.link
    async with asyncio.timeout(2 * PATIENCE):
        running = asyncio.create_task(measurement.run())
        await bench.until(lambda: link.carried["up"] > 3 * limits.CHUNK_DATA or running.done())
        link.cut()
        await running
    assert link.connections == 2
    assert link.carried["up"] < measurement.update_bytes + 2.2 * limits.CHUNK_DATA

"""A log's times are read right, or the message names the setting."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.pumps import model

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.logs import log_times, read_log
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.sensor_config import ChannelSource, SensorConfig
from fleetfed.shared.errors import ConfigError, DataError

MOMENTS = [datetime(2026, 3, 14, 17, tzinfo=UTC) + timedelta(hours=hour) for hour in range(40)]
SECONDS = [moment.timestamp() for moment in MOMENTS]


def read(path: Path, cells: Any, heading: str = "time", time_format: str = "", **settings: Any) -> list[float]:
    path.write_text(f"{heading};flow;current\n" + "".join(f"{cell};1;1\n" for cell in cells))
    sensors = SensorConfig(channels=dict.fromkeys(("flow", "current"), ChannelSource(time_format=time_format)))
    machines = read_log(path, DataConfig(path=path, sensors=sensors, **settings), model().card.series, Skipped())
    return machines[""].readings["flow"]["time"].tolist()


@pytest.mark.parametrize(
    "form",
    [
        "%Y%m%d%H",
        "%Y%m%d%H%M",
        "%Y%m%d%H%M%S",
        "%Y%m%d%H%M%S000",
        "%y/%m/%d %R",
        "%y-%m-%d %R",
        "%d-%m-%y %R",
        "%F %R UTC",
    ],
)
def test_dates_that_the_log_settles(tmp_path: Path, form: str) -> None:
    assert read(tmp_path / "log.csv", (f"{moment:{form}}" for moment in MOMENTS)) == SECONDS


@pytest.mark.parametrize(
    ("cells", "time_format"),
    [
        ([f"{seconds / 86_400 + 25_569:.8f}".replace(".", ",") for seconds in SECONDS], "spreadsheet"),
        ([f"{moment:%y%m%d%H%M}" for moment in MOMENTS], "%y%m%d%H%M"),
        ([f"{moment:%y%m%d%H%M%S}" for moment in MOMENTS], "%y%m%d%H%M%S"),
        ([f"{moment:%y/%m/%d %R}" for moment in MOMENTS[:5]], "%y/%m/%d"),
    ],
)
def test_doubtful_times_need_a_format(tmp_path: Path, cells: list[str], time_format: str) -> None:
    with pytest.raises(DataError, match="`time_format`"):
        read(tmp_path / "log.csv", cells)
    assert read(tmp_path / "log.csv", cells, time_format=time_format) == SECONDS[: len(cells)]


@pytest.mark.parametrize(
    ("heading", "step"), [("time", 16), ("Time (ms)", 0.016), ("time_ms", 0.016), ("Time [min]", 960)]
)
def test_count_from_zero_has_the_unit_of_its_heading(tmp_path: Path, heading: str, step: float) -> None:
    assert read(tmp_path / "log.csv", (0, 16, 32), heading) == pytest.approx([0, step, 2 * step])


@pytest.mark.parametrize("time_format", ["", "%Y-%m-%d %H:%M %Z"])
def test_abbreviated_zones_need_their_offsets(tmp_path: Path, time_format: str) -> None:
    cells = ["2026-10-25 02:30 CEST", "2026-10-25 02:30 CET"]
    with pytest.raises(DataError, match=r'line 2.*CEST.*zones = \["CEST=') as caught:
        read(tmp_path / "log.csv", cells, time_format=time_format)
    with pytest.raises(ConfigError, match="`zones` has"):
        read(tmp_path / "log.csv", cells, zones=(str(caught.value).split('"')[1],))
    first = datetime(2026, 10, 25, 0, 30, tzinfo=UTC).timestamp()
    zones = "CET=+01:00", "CEST=+02:00"
    assert read(tmp_path / "log.csv", cells, time_format=time_format, zones=zones) == [first, first + 3600]


def test_fast_and_slow_parsers_agree_on_generated_times() -> None:
    rng, fast = random.Random(1), 0
    for _ in range(1000):
        date = f"{rng.choice([1969, 2026, 2999])}-{rng.randint(1, 13):02}-{rng.randint(1, 31):02}"
        clock = f"{rng.randint(0, 24):02}:{rng.randint(0, 60):02}" + rng.choice(
            ["", ":60", ":07", ":07.1", ":07.123456"]
        )
        cell = date + rng.choice(" T") + clock + rng.choice(["", "Z", "+00:00", "+01:00"])
        if (times := log_times.parse_iso_times([cell], "")) is not None:
            assert times.tolist() == [log_times.parse_time(cell)]
            fast += 1
    assert fast > 100

"""A heading with another unit than the model's stops the reading, unless the settings convert it."""

import pytest

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.logs import read_log
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.sensor_config import ChannelSource, SensorConfig
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.series import Channel, Series


def read(path, heading, unit, /, **source):
    path.write_text(f"time,level {heading}\n2026-03-01 00:00,50\n2026-03-01 00:01,50\n")
    sensors = SensorConfig(channels={"level": ChannelSource(**source)}) if source else None
    series = Series(period=60, channels=(Channel(name="level", unit=unit, range=(0, 1e5), max_gap=120),))
    (recording,) = read_log(path, DataConfig(path=path, sensors=sensors), series, Skipped()).values()
    return recording.readings["level"]["value"].tolist()


@pytest.mark.parametrize(("heading", "unit"), [("(°F)", "degC"), ("[K]", "°C"), ("[kW]", "W")])
def test_another_scale_needs_a_conversion(tmp_path, heading, unit):
    with pytest.raises(DataError, match="Convert it with `scale` and `offset`"):
        read(tmp_path / "log.csv", heading, unit)
    assert read(tmp_path / "log.csv", heading, unit, unit=unit, scale=2) == [100, 100]


@pytest.mark.parametrize(("heading", "unit"), [("[°C]", "degC"), ("(Celsius)", "C"), ("(top)", "W"), ("[W]", "")])
def test_another_spelling_or_an_unknown_word_does_not(tmp_path, heading, unit):
    assert read(tmp_path / "log.csv", heading, unit) == [50, 50]

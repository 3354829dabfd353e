"""What a thinned history costs late labels and the forecaster, beside a whole one and one without its oldest readings.

Ten machines with eight channels share a default store for nine days, at one reading a second. To save time, a real
store takes one of them in a tenth of the space. No such log is public, so the forecasts use the 17 homes of CityLearn
2022 in DIRECTORY/homes.npz. They lose each earlier day as often as that store does. The model trains on whole history.

    python -m bench.learning.full_store DIRECTORY
"""

from __future__ import annotations

import argparse
import tempfile
import warnings
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.learning.sensors import read
from bench.support import sensor_logs
from bench.support.sensor_logs import DAY, HOUR
from fleetfed.sdk.backtest.replay import Backtest, Options, replay
from fleetfed.sdk.models import as_run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.recording import READING_DTYPE, Recording
from fleetfed.shared.data.readings.store import Changes, ReadingStore
from fleetfed.shared.data.readings.windows import Grid, join_days

HISTORY_SECONDS: Final = 9 * DAY
WRITE_SECONDS: Final = 250
LABEL_AGES_HOURS: Final = ((0, 6), (6, 24), (24, 168))


def fill_store(path: Path) -> Any:
    """Return for each age in seconds whether the store has that reading."""
    units = dict.fromkeys("abcdefgh", "")
    with closing(ReadingStore(path, units, max_bytes=DataConfig().readings_bytes // 10)) as store:
        for first in range(0, HISTORY_SECONDS, WRITE_SECONDS):
            readings = np.zeros(WRITE_SECONDS, READING_DTYPE)
            readings["time"] = first + np.arange(WRITE_SECONDS)
            store.write({"pump": Changes(dict.fromkeys(units, readings))})
        return np.isin(np.arange(HISTORY_SECONDS), store.recent("pump", 0)["a"]["time"])[::-1]


def forecast_error(backtest: Backtest, is_stored: Any) -> float:
    """Return the mean absolute error over that of the last value. The window itself is always whole."""
    card = backtest.run.card
    rng = np.random.default_rng(0)
    errors = np.zeros((2, card.input_shape[1]))
    for log in backtest.logs.values():
        series = log.series
        is_kept = rng.random(len(log.rows)) < is_stored[DAY : 8 * DAY].mean()
        stored = Recording({name: readings[is_kept] for name, readings in log.recording.readings.items()})
        # An hourly reading must not stand in for the next ones, which a thinned block could not do either.
        exact = replace(series, channels=tuple(replace(channel, max_gap=1) for channel in series.channels))
        ends = log.rows[28 * 24 : -series.horizon]
        x = join_days(Grid(exact, stored).earlier_days(ends), log.grid.spans(ends, card.window))
        truth = log.grid.values(ends + series.horizon)
        errors += [np.abs(forecast - truth).sum(axis=0) for forecast in (backtest.run.predict(x), x[:, -1])]
    return float(np.mean(errors[0] / errors[1]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    source = parser.parse_args().directory
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as directory:
        thinned = fill_store(Path(directory, "readings.db"))
        logs = sensor_logs.hourly(source, Path(directory), name="homes", horizon=6)
        backtest = replay(as_run(logs.description, seed=1), read(logs), Options(learn=logs.learn, renew=0, alone=False))
    print(f"The store holds {thinned.sum() / HOUR:.0f} hours. A label finds this share of its readings:")
    stores = {"whole": np.ones_like(thinned), "thinned": thinned, "only the latest": np.sort(thinned)[::-1]}
    for name, is_stored in stores.items():
        shares = (
            f"{low} to {high} h late {is_stored[low * HOUR : high * HOUR].mean():4.0%}"
            for low, high in LABEL_AGES_HOURS
        )
        print(f"{name:16}", *shares, f"forecast error {forecast_error(backtest, is_stored):.2f}", sep=" | ")


if __name__ == "__main__":
    main()

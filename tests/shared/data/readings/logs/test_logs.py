"""Covers every form of log: each gives the same windows."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.pumps import START, model, rows, windows_of, write_log

from fleetfed.models import zoo
from fleetfed.shared import config
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.load_stats import LOAD_STATS
from fleetfed.shared.errors import ConfigError, DataError

VALUES = rows(40)
NESTED = {"flow": {"field": "fields.f"}, "current": {"field": "fields.mA", "scale": 0.001}}
ENTITIES = {"flow": {"where": {"entity_id": "sensor.f"}}, "current": {"where": {"entity_id": "sensor.c"}}}
FORMS: dict[str, tuple[str, Any, Any]] = {
    "wide.csv": ("Timestamp,current,note,flow", lambda t, a, b: f"{1000 * t},{b},text,{a}", None),
    "excel.csv": ("datetime;flow;current", lambda t, a, b: f"{iso(t)[:19]};{a};{b}".replace(".", ","), None),
    "long.csv": ("entity,state,time", lambda t, a, b: f"flow,{a},{t}\ndoor,on,{t}\ncurrent,{b},{t}", None),
    "home.csv": ("entity_id,state,last_changed", lambda t, a, b: f"sensor.f,{a},{t}\nsensor.c,{b},{iso(t)}", ENTITIES),
    "flat.jsonl": ("", lambda t, a, b: json.dumps({"last_seen": iso(t), "flow": a, "current": b}), None),
    "nested.jsonl": ("", lambda t, a, b: json.dumps({"timestamp": t, "fields": {"f": a, "mA": 1000 * b}}), NESTED),
}


def iso(time: float) -> str:
    return datetime.fromtimestamp(time, UTC).isoformat()


def load(path: Path, channels: Any = None) -> dataset.Dataset:
    table = {"path": str(path)} | ({"sensors": {"channels": channels}} if channels else {})
    return dataset.load(config.build(DataConfig, table, where="test"), model().card)


@pytest.mark.parametrize("name", FORMS)
def test_a_log_in_any_order_is_cut_into_windows(tmp_path: Path, name: str) -> None:
    header, line, channels = FORMS[name]
    lines = [line(START + n, *row) for n, row in enumerate(VALUES.tolist())]
    (tmp_path / name).write_text("\n".join([header, *reversed(lines), ""]))
    np.testing.assert_array_equal(load(tmp_path / name, channels).x, windows_of(VALUES))


def test_bad_lines_are_counted_only_on_the_device(tmp_path: Path) -> None:
    path = write_log(tmp_path / "log.csv", VALUES)
    path.write_text(path.read_text() + f"{START},-127,nan,\nnoon,1,1,\n1,2\n{START + 40},1,1,")
    found = load(path)
    np.testing.assert_array_equal(found.x, windows_of(VALUES))
    counts = "(all) bad_line 2, current bad_time 1, current not_a_number 1, flow bad_time 1, flow out_of_range 1"
    assert (found.notes, LOAD_STATS.left_out) == ((f"skipped: {counts}",), (0, False))


def test_a_wildcard_gives_each_machine_of_a_log_its_own_statistics(tmp_path: Path) -> None:
    lines = [f"p{size},{START + n},{a},{b}\n" for size in (20, 200) for n, (a, b) in enumerate(rows(200, size))]
    (tmp_path / "log.csv").write_text("sensor,time,flow,current\n" + "".join(lines))
    found = load(tmp_path / "log.csv", {"flow": {"where": {"sensor": "+"}}, "current": {"where": {"sensor": "+"}}})
    small, large = np.split(found.batch(np.arange(len(found)))[0], 2)
    np.testing.assert_allclose(small, large, atol=1e-3)
    assert small.std() == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("flow", "error"), [({"field": "Flow2"}, "no valid reading of flow. Set `field`"), ({"unit": "m3/h"}, '"l/min"')]
)
def test_a_channel_that_the_log_cannot_supply_is_named(tmp_path: Path, flow: Any, error: str) -> None:
    with pytest.raises(DataError, match=error):
        load(write_log(tmp_path / "log.csv", VALUES), {"flow": flow})


def test_the_wrist_model_takes_a_log_at_32_hz_and_still_takes_whole_windows(tmp_path: Path) -> None:
    values, card = np.random.default_rng(0).normal(0, 0.3, (130, 3)).astype(np.float32), zoo.load_card("wrist")
    lines = (f"{iso(START + n / 32)},{x},{y},{z},3\n" for n, (x, y, z) in enumerate(values.tolist()))
    (tmp_path / "log.csv").write_text("time,x,y,z,label\n" + "".join(lines))
    (tmp_path / "whole.jsonl").write_text(json.dumps({"time": 1, "x": values[2:].tolist(), "label": 3}) + "\n")
    for name in ("log.csv", "whole.jsonl"):
        found = dataset.load(DataConfig(path=tmp_path / name, ignore=("time",)), card)
        assert (found.x[-1].tolist(), found.y[-1]) == (values[2:].tolist(), 3)


def test_a_topic_for_a_log_is_rejected_with_its_replacement(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Select its rows with where"):
        load(tmp_path / "log.csv", {"flow": {"topic": "f"}})

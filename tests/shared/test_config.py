"""Covers `config` and `schema`."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import pytest

from fleetfed.broker.config import load_config
from fleetfed.shared.config import build, load
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import Length, Range


class Mode(StrEnum):
    FAST = "fast"
    SLOW = "slow"


@dataclass(frozen=True, kw_only=True)
class Broker:
    host: str
    port: Annotated[int, Range(1, 65535)] = 8883


@dataclass(frozen=True, kw_only=True)
class Sample:
    broker: Broker
    data: Path = Path("data")
    mode: Mode = Mode.FAST
    rate: float = 1.0
    tags: Annotated[tuple[str, ...], Length(0, 2)] = ()
    labels: dict[str, str] = field(default_factory=dict)
    wait: float | None = None
    on: bool = True


def test_config_loads_into_a_dataclass_with_paths_relative_to_the_file(tmp_path: Path) -> None:
    file = tmp_path / "sample.toml"
    file.write_text(
        'data = "here"\nmode = "slow"\nrate = 2\ntags = ["a"]\nwait = 3\n[broker]\nhost = "h"\n[labels]\nk = "v"\n'
    )
    assert load(Sample, file) == Sample(
        broker=Broker(host="h"),
        data=tmp_path / "here",
        mode=Mode.SLOW,
        rate=2.0,
        tags=("a",),
        labels={"k": "v"},
        wait=3.0,
    )


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({}, "x.toml: broker: this value is missing"),
        ({"broker": {"hots": "h"}}, "x.toml: broker.hots: no such setting; did you mean 'host'?"),
        ({"broker": {"host": "h", "zzz": 1}}, "broker.zzz: no such setting; valid settings are: host, port"),
        ({"broker": {"host": 1}}, "broker.host: expected str, found int"),
        ({"broker": {"host": "h", "port": 0}}, "broker.port: 0 is not between 1 and 65535"),
        ({"broker": {"host": "h", "port": True}}, "broker.port: expected int, found bool"),
        ({"broker": "h"}, "broker: expected a table"),
        ({"broker": {"host": "h"}, "mode": "quick"}, "mode: 'quick' is not one of: fast, slow"),
        ({"broker": {"host": "h"}, "tags": ["a", "b", "c"]}, "tags: the length must be between 0 and 2, not 3"),
        ({"broker": {"host": "h"}, "tags": ["a", 1]}, "tags.1: expected str, found int"),
        ({"broker": {"host": "h"}, "rate": float("nan")}, "rate: nan is not a finite number"),
        ({"broker": {"host": "h"}, "data": ""}, "data: expected a path"),
        ({"broker": {"host": "h"}, "data": "~no-such-user/x"}, "data: cannot find the home directory"),
        ({"broker": {"host": "h"}, "wait": "soon"}, "wait: expected float, found str"),
    ],
)
def test_config_error_reports_file_key_and_remedy(table: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(Sample, table, where="x.toml")
    assert message in str(caught.value)


def test_missing_or_unparsable_config_file_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"none\.toml: No such file or directory; specify the configuration file with --config"
    ):
        load(Sample, tmp_path / "none.toml")
    bad = tmp_path / "bad.toml"
    bad.write_text("= 3")
    with pytest.raises(ConfigError, match=r"bad\.toml is not valid TOML: .* line 1, column 1"):
        load(Sample, bad)
    bad.write_bytes(b"\xff\x00")
    with pytest.raises(ConfigError, match=r"bad\.toml is not UTF-8 text; save it as UTF-8"):
        load(Sample, bad)


def test_a_file_cannot_set_an_internal_field(tmp_path: Path) -> None:
    path = tmp_path / "broker.toml"
    path.write_text("[limits]\nmax_inflight = 30\n")
    with pytest.raises(ConfigError, match=r"broker\.toml: limits\.max_inflight: no such setting"):
        load_config(path)


def test_a_byte_order_mark_is_skipped(tmp_path: Path) -> None:
    path = tmp_path / "notepad.toml"
    path.write_text('[broker]\r\nhost = "küche"\r\n', encoding="utf-8-sig")
    assert load(Sample, path).broker.host == "küche"

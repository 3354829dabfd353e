"""A fleet resumes only from a complete directory. `tests/cli/test_quickstart.py` resumes real fleets."""

from __future__ import annotations

import asyncio
import io
from pathlib import Path

import pytest

from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.layout import COORDINATOR_ID, FleetDirectory
from fleetfed.sdk.local.resume import resume_run
from fleetfed.shared.errors import ConfigError


@pytest.mark.parametrize("missing", ["keys", "configuration", "end of the setup"])
def test_an_incomplete_fleet_is_not_started(tmp_path: Path, missing: str) -> None:
    directory = FleetDirectory(tmp_path / "fleet")
    if missing == "end of the setup":
        directory.prepare()
        directory.release()
    directory.role(COORDINATOR_ID).mkdir(parents=True)
    if missing != "keys":
        directory.keys.mkdir()
    if missing != "configuration":
        directory.config(COORDINATOR_ID).touch()
    before = set(tmp_path.rglob("*"))
    with pytest.raises(ConfigError, match="there is no fleet yet"):
        asyncio.run(resume_run(directory.path, 1, Screen(io.StringIO())))
    assert set(tmp_path.rglob("*")) == before

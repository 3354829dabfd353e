"""Covers `docs/how-to/set-up.md`, `rounds.md` and `members.md`: their commands work as written."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.documents import ROOT, File, Reader, steps

from fleetfed.sdk.data.datasets import digits
from fleetfed.sdk.local.layout import free_port


@pytest.mark.slow
@pytest.mark.smoke
def test_setup_rounds_and_members_guides_run_end_to_end(tmp_path: Path) -> None:
    pytest.importorskip("ai_edge_litert", reason="the device trains in LiteRT")
    guides = ROOT / "docs" / "how-to"
    with Reader(tmp_path, port=free_port()) as reader:
        for step in (
            *steps(guides / "set-up.md", first="## 2. Keys"),
            *steps(guides / "rounds.md", first="## Watch"),
            *steps(guides / "members.md", last="## Trust metadata"),
        ):
            reader.follow(step)
            if isinstance(step, File) and step.path == "device/device.toml":
                examples = digits()
                np.savez(tmp_path / "device" / "data.npz", x=examples.x[:300], y=examples.y[:300])
    assert (tmp_path / "model.tflite").read_bytes()[4:8] == b"TFL3"

"""The counter by which a supervisor tells slow work from a hang."""

from __future__ import annotations

import numpy as np

from fleetfed.shared.model.arrays import BLOCK_VALUES, blocks
from fleetfed.shared.system import progress


def test_progress_counter_advances_only_when_a_block_is_processed() -> None:
    seen = [progress.steps() for _ in blocks(np.zeros((3, BLOCK_VALUES), dtype=np.uint8))]
    assert len(set(seen)) == 3
    assert progress.steps() == progress.steps() == seen[-1]

"""A long pause is an outage, except for a switch."""

import numpy as np
import pytest

from fleetfed.shared.data.readings.stuck import find_stuck


@pytest.mark.parametrize(("levels", "is_outage"), [(2, False), (5, True)])
def test_long_pause_is_stuck_unless_the_channel_is_a_switch(levels: int, is_outage: bool) -> None:
    values = np.concatenate([np.arange(100) % levels, np.zeros(100)])
    _, is_stuck = find_stuck(values, 30, np.zeros(200, bool))
    assert is_stuck[-1] == is_outage

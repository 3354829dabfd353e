"""Times as people read them."""

from __future__ import annotations

import pytest

from fleetfed.shared.clock import format_countdown


@pytest.mark.parametrize(
    ("milliseconds", "text"), [(200, "0 s"), (59_600, "1 min 0 s"), (200_000, "3 min 20 s"), (7_300_000, "2 h 1 min")]
)
def test_format_countdown_renders_the_remaining_time(milliseconds: int, text: str) -> None:
    assert format_countdown(milliseconds) == text

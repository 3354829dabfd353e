"""When and how the progress of a transfer is reported."""

from __future__ import annotations

from fleetfed.shared.wire.progress import FIRST_REPORT_DELAY_MS, Progress


def test_a_long_transfer_is_reported_every_ten_seconds() -> None:
    progress = Progress(1000, done=0, now=0)
    assert [now for now in range(0, 30_000, 1000) if progress.advance(1, now)] == [
        FIRST_REPORT_DELAY_MS,
        FIRST_REPORT_DELAY_MS + 10_000,
        FIRST_REPORT_DELAY_MS + 20_000,
    ]


def test_the_rate_of_a_resumed_transfer_counts_only_new_bytes() -> None:
    progress = Progress(1_000_000, done=400_000, now=7000)
    progress.advance(100_000, 17_000)
    assert str(progress) == "500 of 1000 kB (50 %) after 10 s, 80 kbit/s"


def test_progress_is_clamped_for_repeated_bytes_and_backward_clock_jumps() -> None:
    progress = Progress(1000, done=900, now=7000)
    assert not progress.advance(500, 0)
    assert (progress.percent, progress.elapsed_ms) == (100, 0)
    assert "after 0 s" in str(progress)

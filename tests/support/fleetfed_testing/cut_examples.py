"""Readings and sounds whose values tell from which row or sample an example was cut."""

from __future__ import annotations

import os
import wave

import numpy as np

CLIP = 4
_ROWS_PER_MACHINE = 10_000


def numbered(rows, machine=0):
    """Return a pump's flow and current in these rows."""
    return np.stack([rows / 50, np.full(len(rows), machine)], axis=1).astype(np.float32)


def rows_in(windows):
    """Return a number for each row of each machine in windows of `numbered` readings."""
    rows = np.round(50 * windows[..., 0]) + _ROWS_PER_MACHINE * windows[..., 1]
    return set(np.unique(rows).astype(int).tolist())


def write_recording(path, number, *, clips, silence=0):
    """Write the samples from 100 times ``number`` on. A higher number makes a newer file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    samples = np.r_[np.zeros(silence), 1 + 100 * number + np.arange(clips * CLIP)]
    with wave.open(str(path), "wb") as file:
        file.setparams((1, 2, 8000, 0, "NONE", ""))
        file.writeframes(samples.astype("<i2").tobytes())
    os.utime(path, (1e9 + number, 1e9 + number))
    return path


def samples_in(clips):
    """Return the samples of `write_recording`, except for silence."""
    return set(np.round(32768 * clips).astype(int).flat) - {0}

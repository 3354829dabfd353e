"""Cut a stream of sensor samples into the windows that a model takes."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fleetfed.shared.errors import ConfigError


class Windows:
    """Cuts a stream of samples into windows of a fixed length, regardless of how the samples are chunked.

    Args:
        size: The number of samples in a window.
        step: The number of samples between the starts of two windows. Defaults to ``size``, so that windows do not
            overlap. With overlap, held-out windows share samples with training windows, which inflates their scores.

    Raises:
        ConfigError: ``size`` or ``step`` is less than 1.

    Examples:
        >>> from fleetfed.device import Windows
        >>> windows = Windows(size=3)
        >>> windows.push([1, 2, 3, 4]).tolist()
        [[1, 2, 3]]
        >>> windows.push([5, 6]).tolist()
        [[4, 5, 6]]
    """

    def __init__(self, size: int, step: int | None = None) -> None:
        self._size = size
        self._step = size if step is None else step
        if self._size < 1 or self._step < 1:
            raise ConfigError(f"a window's size and step must be at least 1, got {self._size} and {self._step}")
        self.reset()

    def reset(self) -> None:
        """Discard the incomplete window. Call this after a gap in the stream, or when the label changes."""
        self._pending: NDArray[Any] | None = None
        self._skip = 0

    def push(self, samples: ArrayLike) -> NDArray[Any]:
        """Append samples to the stream, and return the windows that they complete.

        Args:
            samples: Consecutive samples of shape (k,) or (k, channels) and any dtype, such as a whole recording. Pass a
                single sample as ``[sample]``.

        Returns:
            A new array of shape (n, size) or (n, size, channels), in the samples' dtype. n may be 0.

        Raises:
            ConfigError: The samples have a different shape than the earlier ones.
        """
        stream = np.asarray(samples)
        if self._pending is not None and not stream.size:
            stream = self._pending[:0]
        if not stream.ndim or (self._pending is not None and stream.shape[1:] != self._pending.shape[1:]):
            expected = "".join(f", {n}" for n in (() if self._pending is None else self._pending.shape[1:])) or ","
            raise ConfigError(f"expected samples of shape (k{expected}), got {stream.shape}. Pass one as [sample]")
        if self._pending is not None:
            stream = np.concatenate([self._pending, stream])
        starts = np.arange(self._skip, len(stream) - self._size + 1, self._step)
        next_start = self._skip + len(starts) * self._step
        # Copy, because a driver may reuse its buffer. An empty first chunk does not determine the shape.
        self._pending = stream[next_start:].copy() if stream.size else self._pending
        self._skip = max(next_start - len(stream), 0)
        windows: NDArray[Any] = stream[starts[:, None] + np.arange(self._size)]
        return windows

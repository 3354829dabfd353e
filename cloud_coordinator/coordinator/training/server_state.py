"""What the server remembers from one step to the next. It is stored with each version."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import msgpack
import numpy as np

from fleetfed.shared.errors import StorageError, UnknownFormatError
from fleetfed.shared.patch.delta import Weights
from fleetfed.shared.version import format_mismatch_message

_FORMAT_VERSION: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ServerState:
    """The state that the server keeps from version to version.

    Attributes:
        optimizer: `ServerOptimizer.state`, or empty for the initial one.
        name: The name of the optimizer.
        residual: The rounding error of the last patch, float32 of shape (dimension,), or None.
        is_residual_random: Whether that error is independent of the step. Only then can `measure_decay` use it.
    """

    optimizer: bytes = b""
    name: str = ""
    residual: Weights | None = None
    is_residual_random: bool = True

    def encode(self) -> bytes:
        """Return the state as bytes for the blob store."""
        residual = b"" if self.residual is None else self.residual.astype("<f4").tobytes()
        packed = msgpack.packb(
            [_FORMAT_VERSION, self.name, self.optimizer, residual, self.is_residual_random], use_bin_type=True
        )
        assert isinstance(packed, bytes)
        return packed

    @classmethod
    def decode(cls, data: bytes) -> ServerState:
        """Decode the output of `encode`, of this or an earlier release.

        Raises:
            UnknownFormatError: It has another format.
            StorageError: It is corrupt.
        """
        try:
            version, *fields = msgpack.unpackb(data, max_bin_len=len(data))
            if version == 1:
                # The release that wrote format 1 took every rounding error for random.
                fields.append(True)
            elif version != _FORMAT_VERSION:
                raise UnknownFormatError(format_mismatch_message("the stored server state", version, _FORMAT_VERSION))
            name, optimizer, residual, is_residual_random = fields
            values: Any = np.frombuffer(residual, dtype="<f4")
        except (ValueError, TypeError) as error:
            raise StorageError(f"the stored server state is corrupt: {error}") from error
        return cls(
            name=name,
            optimizer=optimizer,
            residual=values.astype(np.float32) if len(values) else None,
            is_residual_random=is_residual_random,
        )

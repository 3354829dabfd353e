"""Build the plan's optimizer, and keep its state between rounds if the plan asks for that.

The state is one file, which is replaced atomically. It takes four bytes per weight for SGD, and eight for the
others. It stays valid across rounds that the device missed. It is discarded after an update that was not counted, a
new model, a rollback, a change of optimizer, or a plan that keeps no state.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Container
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final

import numpy as np

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.optimizers import Adam, RmsProp, Sgd
from fleetfed.shared.model.optimizers import Optimizer as Rule
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.schema import Length
from fleetfed.shared.system.files import Disk, write_atomic
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.fields import Bytes32, Count
from fleetfed.shared.wire.messages import Optimizer, Training

_log = logging.getLogger(__name__)

_PREFIX_STRUCT: Final = struct.Struct("<4sI")
_MAGIC: Final = b"FFOS"
_MAX_HEADER_BYTES: Final = 1024


def build_optimizer(training: Training, *, noise: int) -> Rule:
    """Return the plan's optimizer for the interpreter; ``noise`` seeds the dropout masks."""
    common: dict[str, Any] = {
        "lr": training.learning_rate,
        "weight_decay": training.decay,
        "clip_norm": training.clip_norm,
        "proximal": training.proximal,
        "live_statistics": training.live_statistics,
        "noise": noise,
    }
    if training.optimizer is Optimizer.SGD:
        return Sgd(momentum=training.momentum, nesterov=training.nesterov, **common)
    if training.optimizer is Optimizer.RMSPROP:
        return RmsProp(rho=training.beta2, epsilon=training.epsilon, **common)
    return Adam(
        beta1=training.beta1,
        beta2=training.beta2,
        epsilon=training.epsilon,
        nesterov=training.optimizer is Optimizer.NADAM,
        **common,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _OptimizerHeader:
    """The header of the file, which records what the state belongs to.

    Attributes:
        since: `Plan.since`.
        round: the round that stored the state.
        layout: layout hash of the model card.
        rule: class name of the optimizer.
        steps: number of steps so far.
        digest: digest of the values.
    """

    since: Count
    round: Count
    layout: Bytes32
    rule: Annotated[str, Length(1, 100)]
    steps: Count
    digest: Bytes32


class OptimizerState:
    """The stored state of an optimizer.

    Args:
        path: the file.
        disk: writes the file.
    """

    def __init__(self, path: Path, *, disk: Disk | None = None) -> None:
        self._path = path
        self._disk = disk or Disk()

    def restore(self, model: Model, rule: Rule, *, since: int, counted: Container[int]) -> bool:
        """Restore the stored state; return whether there was one that fits.

        Args:
            model: the model to train, with its initial weights.
            rule: the optimizer.
            since, counted: as in `TrainingTask`.
        """
        try:
            with self._path.open("rb") as file:
                magic, size = _PREFIX_STRUCT.unpack(file.read(_PREFIX_STRUCT.size))
                if magic != _MAGIC or size > _MAX_HEADER_BYTES:
                    raise ValueError("it is not a valid optimizer state file")
                header = codec.decode(_OptimizerHeader, file.read(size), limit=_MAX_HEADER_BYTES)
                if (header.since, header.layout, header.rule) != (since, model.card.layout, type(rule).__name__):
                    return False
                if header.round not in counted:
                    return False
                values = np.fromfile(file, dtype="<f4")
            if digest(values.data.cast("B")) != header.digest:
                raise ValueError("its values are corrupt")
        except FileNotFoundError:
            return False
        except (OSError, ValueError, struct.error, RemoteProtocolError) as error:
            # Without the state, training needs a few more steps; that must not cost a round.
            _log.warning("%s cannot be used (%s). The optimizer starts without its state", self._path, error)
            return False
        model.set_slots(rule, values, header.steps)
        return True

    def store(self, model: Model, rule: Rule, *, since: int, round_: int) -> None:
        """Store the state after a training for the next round; a full disk is only logged."""
        values = model.get_slots(rule)
        if not np.isfinite(values).all():
            self.delete()
            return
        raw = values.data.cast("B")
        header = codec.encode(
            _OptimizerHeader(
                since=since,
                round=round_,
                layout=model.card.layout,
                rule=type(rule).__name__,
                steps=model.steps,
                digest=digest(raw),
            )
        )
        try:
            write_atomic(self._path, _PREFIX_STRUCT.pack(_MAGIC, len(header)), header, raw, mode=0o600, disk=self._disk)
        except OSError as error:
            _log.warning("%s cannot be written (%s). The next round starts without optimizer state", self._path, error)

    def delete(self) -> None:
        """Delete the stored state."""
        self._disk.remove(self._path)

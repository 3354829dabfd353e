"""Messages between a device and its FaaS function: a `Call` in the body of a POST, and its `Reply`."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Final

import numpy as np

from fleetfed.shared.errors import ConfigError, DataProblem
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.codec import SPARSE
from fleetfed.shared.wire.fields import Count, Id
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Training

CONTENT_TYPE: Final = "application/octet-stream"
SECRET_HEADER: Final = "x-fleetfed-secret"  # noqa: S105 - the name of a header
MAX_REPLY_TEXT_CHARS: Final = 4000
_MIN_SECRET_CHARS: Final = 16
_NonNegative = Annotated[float, Range(0.0, float("inf"))]


def check_secret(secret: str, *, where: str) -> str:
    """Return the secret that device and function share, without white space around it.

    Raises:
        ConfigError: it is too short, or is not valid in an HTTP header.
    """
    secret = secret.strip()
    if len(secret) < _MIN_SECRET_CHARS or not (secret.isascii() and secret.isprintable()):
        raise ConfigError(
            f"{where}: the secret must be one line of at least {_MIN_SECRET_CHARS} ASCII characters. "
            "Generate one with `openssl rand -hex 32`"
        )
    return secret


class Action(StrEnum):
    """The method of the function's trainer that a call is for."""

    PREPARE = "prepare"
    TRAIN = "train"
    EVALUATE = "evaluate"


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """A self-contained request, so that any instance of the function can answer it, always with the same result.

    Attributes:
        action: what to do; `Action.PREPARE` needs only ``device`` and ``card``.
        device: whose data to use.
        card: the encoded model card.
        model: the content of the model file.
        training, eligibility, since: as in `TrainingTask`.
        rng: the state of the task's random generator, as `pack_rng` returns it.
        seconds: the time after which to stop training and return the partial work.
    """

    action: Action
    device: Id
    card: bytes
    model: Annotated[bytes, Length(0, limits.MAX_BLOB_BYTES)] = b""
    training: Training = field(default_factory=Training)
    eligibility: Eligibility = field(default_factory=Eligibility)
    since: Count = 0
    rng: Annotated[bytes, Length(32, 32)] = bytes(32)
    seconds: _NonNegative = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """The scalar fields of `Trained`, under the same names."""

    examples: Count = 0
    labeled: Count | None = field(default=None, metadata=SPARSE)
    seen: Count = 0
    steps: Count = 0
    planned: Count = 0
    training_loss: _NonNegative = 0.0
    holdout_examples: Count = 0
    holdout_score: _NonNegative = 0.0
    holdout_loss: _NonNegative = 0.0
    before_score: _NonNegative = 0.0
    before_loss: _NonNegative | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """The result of a call, or why there is none.

    Attributes:
        figures: the metrics of a training. An evaluation has only the holdout metrics.
        delta: the weight change of a training, as little-endian float32.
        declined: as in `TrainingDeclinedError`.
        lacks_evaluate: whether the function declined because its trainer has no ``evaluate()`` method.
        problem: as in `DataError`.
        text: the description of the data, or the details of ``declined`` or ``problem``.
    """

    figures: Figures
    delta: bytes = b""
    declined: DeclineReason | None = None
    lacks_evaluate: bool = False
    problem: DataProblem | None = None
    text: Annotated[str, Length(0, MAX_REPLY_TEXT_CHARS)] = ""


def pack_rng(rng: np.random.Generator) -> bytes:
    """Return the state of an unused PCG64 generator as bytes. Its two 128-bit integers are too large for msgpack."""
    state = rng.bit_generator.state["state"]
    return b"".join(state[name].to_bytes(16) for name in ("state", "inc"))


def unpack_rng(packed: bytes) -> np.random.Generator:
    """Return a generator that makes the same numbers as the one that was packed."""
    bits = np.random.PCG64()
    # Every real increment is odd. With 0 the generator would return only zeros, and a shuffle would never end.
    state = int.from_bytes(packed[:16])
    increment = int.from_bytes(packed[16:]) | 1
    bits.state = {"bit_generator": "PCG64", "state": {"state": state, "inc": increment}, "has_uint32": 0, "uinteger": 0}
    return np.random.Generator(bits)

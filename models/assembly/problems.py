"""Problems that prevent a model from being built, each with its remedy."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from fleetfed.shared.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Problem:
    """One thing about a model that cannot be built.

    Attributes:
        what: the problem and its location.
        instead: what to do about it.
        layer: path of the affected layer; empty for the model as a whole.
    """

    what: str
    instead: str
    layer: str = ""

    def __str__(self) -> str:
        return f"{self.what}: {self.instead}"


class CannotBuildError(ConfigError):
    """A model that cannot be built.

    Attributes:
        problems: all the problems that were found; at least one.
    """

    def __init__(self, name: str, problems: Sequence[Problem]) -> None:
        self.problems = tuple(problems)
        lines = "".join(f"\n- {problem}" for problem in self.problems)
        super().__init__(f"model {name} cannot be built:{lines}")


def reason_of(error: BaseException) -> str:
    """Summarize in one sentence the error that Keras or the user's code raised.

    Keras buries the actual reason between a heading and a list of arguments, or after the model's whole configuration.
    """
    text = re.sub(r"\x1b\[\d*m", "", str(error)).rpartition("Exception encountered: ")[2].strip()
    text = re.sub(r"^((Exception encountered when calling|Could not automatically infer) .*\s+)+", "", text)
    first = re.split(r"[.:]? *\n|[.] ", text)[0]
    return f"{type(error).__name__}: {first[:300]}"


class UnsupportedOperationError(ConfigError):
    """A model has an operation that devices cannot backpropagate through.

    Attributes:
        operation: TensorFlow's name for the operation, such as ``TopKV2``.
        layer: the operation's location in the model, such as ``sequential/dense``.
        reason: what exactly is not supported.
        forwards: whether even the forward pass is unsupported.
    """

    def __init__(self, operation: str, layer: str, reason: str) -> None:
        super().__init__(f"layer {layer}: {operation} cannot be trained on devices: {reason}")
        self.operation = operation
        self.layer = layer
        self.reason = reason
        self.forwards = False


def unsupported(operation: Any, reason: str) -> UnsupportedOperationError:
    """Return the exception for an operation of a traced graph."""
    layer = operation.name.rpartition("/")[0] or "the model's own call"
    return UnsupportedOperationError(operation.type, layer, reason)

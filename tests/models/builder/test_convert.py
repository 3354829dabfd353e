"""Finding the weights in a converted file, and reporting what the converter rejects."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.gradient_cases import tf
from fleetfed_testing.replayed_models import MARKS, L, model_of

from fleetfed.models.assembly.problems import CannotBuildError
from fleetfed.models.assembly.sentinels import locate
from fleetfed.models.builder.convert import convert
from fleetfed.models.builder.programs import trace_model
from fleetfed.models.builder.rules import FORWARD_RULES
from fleetfed.shared.errors import ConfigError

pytestmark = [*MARKS, pytest.mark.usefixtures("no_build_cache")]
KERNEL, BIAS = np.array([[1, 2], [3, 4]], np.float32), np.array([5, 6], np.float32)


def test_weights_are_located_by_their_values() -> None:
    slots = locate(b"head" + BIAS.tobytes() + b"more" + KERNEL.tobytes(), ["kernel", "bias"], [KERNEL, BIAS])
    assert [(slot.name, slot.shape, slot.offset) for slot in slots] == [("kernel", (2, 2), 16), ("bias", (2,), 4)]


@pytest.mark.parametrize(("copies", "message"), [(0, "nowhere"), (2, "more than once")])
def test_a_weight_must_appear_exactly_once(copies: int, message: str) -> None:
    with pytest.raises(ConfigError, match=f"weight bias appears {message}"):
        locate(KERNEL.tobytes() + BIAS.tobytes() * copies, ["kernel", "bias"], [KERNEL, BIAS])


def test_conversion_error_identifies_the_unsupported_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    programs = trace_model(model_of((3,), L.Dense(2, activation="relu")), batch=2, loss="mse")
    monkeypatch.setitem(FORWARD_RULES, "Relu", lambda node: tf.math.digamma(node[0]))
    with pytest.raises(CannotBuildError, match="TFLite has no operation Digamma"):
        convert(programs, clip=False)

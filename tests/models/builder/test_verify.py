"""A converted file that differs from the Keras model is rejected."""

from __future__ import annotations

import pytest
from fleetfed_testing.keras_models import small

from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("no_build_cache")]


@pytest.mark.parametrize("wrong", ["relu", "gradient", "optimizer", "metric"])
def test_build_fails_if_the_converted_file_differs_from_keras(monkeypatch, wrong):
    from fleetfed.models.builder import build, signatures
    from fleetfed.models.builder.rules import BACKWARD_RULES, FORWARD_RULES

    if wrong == "relu":  # as if the converter had dropped it
        monkeypatch.setitem(FORWARD_RULES, "Relu", lambda node: node[0])
    elif wrong == "gradient":
        original = BACKWARD_RULES["BiasAdd"]
        monkeypatch.setitem(BACKWARD_RULES, "BiasAdd", lambda node, flow: original(node, flow * 1.01))
    elif wrong == "optimizer":
        original_step = signatures.Signatures._update
        monkeypatch.setattr(
            signatures.Signatures,
            "_update",
            lambda self, place, gradient, numbers: original_step(
                self, place, gradient, numbers | {"decay": numbers["decay"] * 1.1}
            ),
        )
    else:
        original_evaluate = signatures.Signatures._evaluate
        monkeypatch.setattr(
            signatures.Signatures,
            "_evaluate",
            lambda self, *feeds: (result := original_evaluate(self, *feeds)) | {"score": result["score"] + 2.0},
        )
    with pytest.raises(ConfigError, match="the converted file is wrong"):
        build(small(), batch_size=4)


def test_non_finite_keras_loss_is_not_reported_as_a_conversion_error():
    import keras

    from fleetfed.models.builder import build

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    with pytest.raises(ConfigError, match="NaN or infinite in Keras itself"):
        build(model, loss=lambda y, predicted: y * keras.ops.log(predicted - 100))

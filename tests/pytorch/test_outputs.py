"""Covers modules that return mappings, tuples and dataclasses, and custom losses whose target is the input."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import make_dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from transformers.modeling_outputs import SequenceClassifierOutput

import fleetfed
from tests.pytorch.nets import Vae, digits

pytestmark = pytest.mark.torch
X, Y = (each[:200] for each in digits())
Named, Record = namedtuple("Named", "features logits"), make_dataclass("Record", ["features", "logits"])
FORMS: dict[str, tuple[Any, Any]] = {
    "mapping": (lambda x, y: {"features": x, "logits": y}, lambda out: out["logits"]),
    "other keys": (lambda x, y: {"loss": x.sum(), "out": y, "aux": x}, lambda out: out["out"]),
    "tuple": (lambda x, y: (y, [x, None]), lambda out: out[0]),
    "named tuple": (Named, lambda out: out.logits),
    "dataclass": (Record, lambda out: out.logits),
    "Hugging Face": (lambda x, y: SequenceClassifierOutput(logits=y, hidden_states=(x,)), lambda out: out.logits),
}


class Packed(nn.Linear):  # type: ignore[misc]
    def __init__(self, pack: Any) -> None:
        torch.manual_seed(1)
        super().__init__(64, 10)
        self.pack = pack

    def forward(self, x: Any) -> Any:
        return self.pack(x.flatten(1), super().forward(x.flatten(1)))


@pytest.mark.parametrize("custom", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_structured_outputs_train_like_a_single_tensor(form: str, custom: bool) -> None:
    def train(pack: Any, unpack: Any) -> Any:
        module = Packed(pack)
        if custom:
            module.loss = lambda outputs, y: functional.cross_entropy(unpack(outputs), y)
        return fleetfed.simulate(module, [(X, Y, np.linspace(1, 2, 200))] * 2, 1, progress=False).predict(X)

    np.testing.assert_array_equal(train(*FORMS[form]), train(lambda x, y: y, lambda out: out))


def test_features_before_the_prediction_trigger_a_warning() -> None:
    with pytest.warns(UserWarning, match="bias is not trained"):
        fleetfed.from_torch(Packed(lambda x, y: (x, y)), X, Y)


def test_variational_autoencoder_learns_the_same_with_and_without_repeated_inputs() -> None:
    torch.manual_seed(1)
    module = Vae()
    runs = [fleetfed.simulate(module, [data] * 2, 5, progress=False) for data in ((X, X), torch.tensor(X))]
    assert runs[0].sha256 == runs[1].sha256
    assert runs[0].evaluate(X, X)["loss"] < 0.5 * fleetfed.from_torch(module, X, X).evaluate(X)["loss"]

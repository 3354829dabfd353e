"""Covers `TorchGraph` behind `Model`: its steps are those of PyTorch's own optimizers and losses."""

from __future__ import annotations

import copy
import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn, optim
from torch.nn import functional

import fleetfed
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import file_fields
from fleetfed.shared.model.optimizers import RmsProp
from fleetfed.shared.model.runtime.interpreter import Adam, Model, Sgd
from fleetfed.shared.model.tensors import flat_weights
from tests.pytorch.nets import cnn, digits

pytestmark = pytest.mark.torch
X, Y = (each[:50] for each in digits())
ORDER = np.arange(50)


@pytest.mark.parametrize("custom", [False, True])
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (Sgd(lr=0.05, momentum=0.9), lambda weights: optim.SGD(weights, 0.05, momentum=0.9)),
        (Sgd(lr=0.05, momentum=0.9, nesterov=True), lambda weights: optim.SGD(weights, 0.05, 0.9, nesterov=True)),
        (Adam(lr=0.01, weight_decay=0.1, epsilon=1e-12), lambda w: optim.AdamW(w, 0.01, eps=1e-12, weight_decay=0.1)),
        # PyTorch adds its epsilon outside the root, so both get one that is too small to matter.
        (RmsProp(epsilon=1e-24), lambda weights: optim.RMSprop(weights, 0.001, alpha=0.9, eps=1e-12)),
        (Sgd(lr=0.05, proximal=2.0, clip_norm=0.5), lambda weights: optim.SGD(weights, 0.05)),
    ],
)
def test_weighted_training_matches_a_plain_pytorch_loop(ours: Any, theirs: Any, custom: bool) -> None:
    torch.manual_seed(1)
    module, w, smoothing = cnn(0), np.linspace(0.5, 2, 50, dtype=np.float32), 0.1 * custom
    if custom:
        module = Smoothed(module)
    run = fleetfed.from_torch(module, X, Y, batch_size=16)
    with Model(run.model, run.card, module=module) as model:
        model.train_epoch(X, Y, optimizer=ours, order=ORDER, w=w)
        found = model.get_weights()

    optimizer, anchors = theirs(module.parameters()), [each.detach().clone() for each in module.parameters()]
    for x, y, weights in zip(*(torch.tensor(each).split(16) for each in (X, Y, w)), strict=True):
        loss = (
            functional.cross_entropy(module(x), y.long(), reduction="none", label_smoothing=smoothing) * weights
        ).mean()
        pull = sum((each - anchor).square().sum() for each, anchor in zip(module.parameters(), anchors, strict=True))
        optimizer.zero_grad()
        (loss + ours.proximal / 2 * pull).backward()
        for each in module.parameters() if ours.clip_norm else ():
            nn.utils.clip_grad_norm_(each, ours.clip_norm)
        optimizer.step()
    expected = {name: each for name, each in module.state_dict().items() if each.is_floating_point()}
    np.testing.assert_allclose(found, flat_weights({k: v.numpy() for k, v in expected.items()}, run.card), atol=2e-5)


class Smoothed(nn.Module):  # type: ignore[misc]
    def __init__(self, inner: Any) -> None:
        super().__init__()
        self.inner, self.loss = inner, nn.CrossEntropyLoss(label_smoothing=0.1)

    def forward(self, x: Any) -> Any:
        return self.inner(x)


def test_the_optimizers_state_can_be_restored() -> None:
    run = fleetfed.from_torch(cnn(), X, Y, batch_size=10)
    whole, resumed = (Model(run.model, run.card, module=run.module) for _ in range(2))
    whole.train_epoch(X, Y, optimizer=Adam(), order=ORDER)
    resumed.set_weights(whole.get_weights())
    resumed.set_slots(Adam(), whole.get_slots(Adam()), whole.steps)
    for model in (whole, resumed):
        model.train_epoch(X, Y, optimizer=Adam(), order=ORDER)
    np.testing.assert_array_equal(resumed.get_weights(), whole.get_weights())


def test_batch_normalization_takes_a_last_batch_of_one() -> None:
    run = fleetfed.from_torch(nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10)), X, Y, batch_size=49)
    assert np.isfinite(Model(run.model, run.card, module=run.module).train_epoch(X, Y, optimizer=Sgd(), order=ORDER))


def test_module_that_does_not_match_the_model_card_is_rejected() -> None:
    run = fleetfed.from_torch(cnn(), X, Y)
    wider, with_loss = cnn(), copy.deepcopy(run.module)
    wider[-1], with_loss.loss = nn.Linear(256, 11), functional.cross_entropy
    for module, message in (
        (wider, "size mismatch for 6.weight"),
        (with_loss, "has an attribute `loss`"),
        (None, "torch_module"),
    ):
        with pytest.raises(ConfigError, match=message):
            Model(run.model, run.card, module=module)


class Payload:
    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self.path,)


def test_a_pickle_in_place_of_the_model_is_not_executed(tmp_path: Path) -> None:
    run = fleetfed.from_torch(cnn(), X, Y)
    file = pickle.dumps(Payload(tmp_path / "executed")).ljust(len(run.model))
    card = replace(run.card, **file_fields(file, run.card.tensors))
    with pytest.raises(ConfigError, match=r"not a valid \.safetensors"):
        Model(file, card, module=run.module)
    assert not (tmp_path / "executed").exists()

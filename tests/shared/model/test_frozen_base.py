"""Covers the signatures of a file with a frozen base, on the runtime installed here."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.pretrained import CARD, FILE, X, Y, task

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.card import TRAINABLE_SIGNATURES
from fleetfed.shared.model.probe import probe
from fleetfed.shared.model.runtime.interpreter import Adam, Model

assert CARD.features


def test_head_learns_from_features_and_agrees_with_the_whole_model(tmp_path):
    probe(task(tmp_path).model, CARD)
    x = X.astype(np.float32) / 255
    with Model(FILE, CARD) as model:
        features, before = model.after_base(x), model.evaluate(x, Y)
        model.train_epoch(features, Y, optimizer=Adam(lr=0.01), order=np.tile(np.arange(len(x)), 5))
        np.testing.assert_allclose(model.infer(features), model.infer(x), atol=1e-5)
        assert model.evaluate(features, Y).loss_sum == model.evaluate(x, Y).loss_sum < before.loss_sum


@pytest.mark.parametrize(
    "change", [{"signatures": TRAINABLE_SIGNATURES}, {"features": replace(CARD.features, inputs=("z",))}]
)
def test_card_whose_features_do_not_fit_is_rejected(change):
    with pytest.raises(RemoteProtocolError, match="features"):
        replace(CARD, **change).validate()

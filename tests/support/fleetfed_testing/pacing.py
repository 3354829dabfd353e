"""The loss of a paced classifier, which imported files, Keras models and PyTorch modules each compute."""

import numpy as np
import pytest

from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT, LABEL_TEMPERATURE, ORIGINAL_LOGITS_INPUT
from fleetfed.shared.model.scoring.scores import logits_of


def assert_offsets_soften_the_loss(model):
    """Compare the gradient of a dense classifier's last bias with the formula's. Offsets of 0 give the plain loss."""
    card, rng = model.card, np.random.default_rng(1)
    x = rng.normal(0, 0.3, (card.batch, *card.input_shape)).astype(np.float32)
    labels = np.arange(card.batch, dtype=np.int32) % card.classes
    logits = logits_of(card.output, model.infer(x))
    parts = zip(card.tensors, card.table.splits(), strict=True)
    (bias,) = (part for slot, part in parts if slot.shape == card.output.shape and "bias" in slot.name)
    losses = []
    for offsets, temperature in (
        (np.zeros(card.output.shape), 1),
        (rng.normal(size=card.output.shape), LABEL_TEMPERATURE),
    ):
        rows = np.tile(offsets.astype(np.float32), (card.batch, 1))
        y = join(
            {card.output.name: labels, ORIGINAL_LOGITS_INPUT: rows, IS_REHEARSED_INPUT: np.zeros(card.batch, bool)}
        )
        loss, gradient = model.gradients(x, y, np.ones(card.batch, np.float32))
        odds = np.exp(logits / temperature + offsets)
        if card.output.is_binary:
            errors = odds / (1 + odds) - labels[:, None]
        else:
            errors = odds / odds.sum(axis=1, keepdims=True) - np.eye(card.classes)[labels]
        assert gradient[bias] == pytest.approx(errors.mean(axis=0), abs=1e-4)
        losses.append(loss)
    assert losses[0] == pytest.approx(losses[1], rel=1e-4), "the reported loss is always the plain one"

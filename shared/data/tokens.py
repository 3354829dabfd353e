"""Derive a causal language model's targets from its inputs, by the conventions of Hugging Face."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from fleetfed.shared.errors import DataProblem
from fleetfed.shared.model.arrays import Array, ExamplesError

TOKENS: Final = "input_ids"
MASK: Final = "attention_mask"
IGNORED: Final = -100
"""The label that PyTorch's losses skip."""


def token_input(inputs: Mapping[str, Array]) -> str:
    """Return the name of the input that holds the tokens."""
    return TOKENS if TOKENS in inputs else next(iter(inputs))


def repeats_tokens(tokens: Array, labels: Array) -> Array:
    """Return for each example whether all its labels are its tokens or `IGNORED`, shape (n,)."""
    if labels.shape != tokens.shape:
        return np.zeros(len(tokens), dtype=np.bool_)
    return np.asarray(((labels == tokens) | (labels == IGNORED)).all(axis=1))


def next_tokens(inputs: Mapping[str, Array], labels: Array | None, where: str) -> Array:
    """Return the token that follows each position, or `IGNORED`, as int32 of shape (n, steps).

    Args:
        inputs: The model's inputs by name.
        labels: The tokens, with `IGNORED` for those that are not learned. None learns all that are not masked.
        where: The source of the examples, for messages.

    Raises:
        ExamplesError: The labels are not the tokens.
    """
    tokens = inputs[token_input(inputs)].astype(np.int32)
    if labels is None:
        labels = np.where(inputs.get(MASK, True), tokens, IGNORED)
    else:
        good = repeats_tokens(tokens, labels)
        if not good.all():
            found = f"{where}: example {int(np.argmin(good)) + 1}: the labels differ from the tokens"
            remedy = f"this model shifts them itself, so provide the same tokens or {IGNORED}"
            raise ExamplesError(DataProblem.UNFIT, f"{found}; {remedy}", good)
    return np.pad(labels[:, 1:].astype(np.int32), ((0, 0), (0, 1)), constant_values=IGNORED)

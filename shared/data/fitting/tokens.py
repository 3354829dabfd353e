"""Derive a causal language model's targets from its inputs, by the conventions of Hugging Face."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from fleetfed.shared.errors import DataProblem
from fleetfed.shared.model.arrays import Array, ExamplesError

TOKENS_INPUT_NAME: Final = "input_ids"
MASK_INPUT_NAME: Final = "attention_mask"
IGNORED_LABEL: Final = -100
"""The label that PyTorch's losses skip."""


def token_input(inputs: Mapping[str, Array]) -> str:
    """Return the name of the input that holds the tokens."""
    return TOKENS_INPUT_NAME if TOKENS_INPUT_NAME in inputs else next(iter(inputs))


def repeats_tokens(tokens: Array, labels: Array) -> Array:
    """Return for each example whether all its labels are its tokens or `IGNORED_LABEL`, shape (n,)."""
    if labels.shape != tokens.shape:
        return np.zeros(len(tokens), dtype=np.bool_)
    return np.asarray(((labels == tokens) | (labels == IGNORED_LABEL)).all(axis=1))


def next_tokens(inputs: Mapping[str, Array], labels: Array | None, where: str) -> Array:
    """Return the token that follows each position, or `IGNORED_LABEL`, as int32 of shape (n, steps).

    Args:
        inputs: The model's inputs by name.
        labels: The tokens, with `IGNORED_LABEL` for those that are not learned. With None, all unmasked are learned.
        where: The source of the examples, for messages.

    Raises:
        ExamplesError: The labels are not the tokens.
    """
    tokens = inputs[token_input(inputs)].astype(np.int32)
    if labels is None:
        labels = np.where(inputs.get(MASK_INPUT_NAME, True), tokens, IGNORED_LABEL)
    else:
        is_valid = repeats_tokens(tokens, labels)
        if not is_valid.all():
            problem = f"{where}: example {int(np.argmin(is_valid)) + 1}: the labels differ from the tokens"
            remedy = f"this model shifts them itself, so provide the same tokens or {IGNORED_LABEL}"
            raise ExamplesError(DataProblem.UNFIT, f"{problem}; {remedy}", is_valid)
    return np.pad(labels[:, 1:].astype(np.int32), ((0, 0), (0, 1)), constant_values=IGNORED_LABEL)

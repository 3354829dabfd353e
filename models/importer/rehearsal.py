"""Attach examples and the original's answers to a trainable model, so that devices rehearse them."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.importer.interface import describe_outputs
from fleetfed.models.importer.network import Network
from fleetfed.models.importer.original import Original
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.attachments import MOST_EXAMPLE_BYTES, Rehearsal
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.scores import answers_of
from fleetfed.shared.system.output import format_size

_FEWEST: Final = 16
_HELD_OUT: Final = 0.2
_UNLIKELY: Final = -10.0


def attach_examples(built: BuiltModel, examples: Dataset, data: bytes, network: Network) -> BuiltModel:
    """Return a model that carries as many of the examples as fit, with a note on their size and their readers.

    Args:
        built: the trainable model.
        examples: the inputs, in random order.
        data, network: the original file, and the imported part of it.

    Raises:
        ConfigError: the model is not a simple classifier, or too few examples are given or fit.
    """
    card = built.card
    if not card.can_rehearse:
        raise ConfigError(
            "rehearsal needs a classifier with one input, one output and a batch of at least 2. Omit --rehearse, or "
            "set --task classification if the output holds class scores"
        )
    x = examples.x if examples.x.dtype == np.uint8 else examples.x.astype(card.inputs[0].dtype)
    example_bytes = x[0].nbytes + 4 * math.prod(card.output.shape)
    x = x[: MOST_EXAMPLE_BYTES // example_bytes]
    if len(x) < _FEWEST:
        raise ConfigError(
            f"rehearsal needs at least {_FEWEST} examples within {format_size(MOST_EXAMPLE_BYTES)}, but got "
            f"{len(examples)} of {format_size(example_bytes)} each. Pass more --examples, or omit --rehearse"
        )
    (end,) = describe_outputs(network, card.task, None)
    original = Original(data, network, [end.scores])
    scores = [original.run([each])[end.scores] * end.factor for each in examples.batch(np.arange(len(x)))[0]]
    logits = np.reshape(scores, (len(x), *end.output.shape))
    if not np.isfinite(logits).all():
        raise ConfigError("its output has NaN or infinity for some of the examples. Check their range")
    # The original never answers with an added class.
    lowest = np.minimum(logits.min(axis=-1, keepdims=True), _UNLIKELY)
    added = lowest.repeat(card.output.shape[-1] - logits.shape[-1], axis=-1)
    y = np.concatenate([logits, added], axis=-1, dtype=np.float32)
    held_out = round(_HELD_OUT * len(x))
    # Rounding alone can change a third of a quantized file's answers. Against its float32 copy, only training counts.
    with Model(built.data, card) as model:
        first = model.infer(examples.batch(np.arange(len(x))[-held_out:])[0], chunk=1)
    y[-held_out:] = first - 0.5 if card.output.probabilities else first

    built, x_span = built.attach(x.tobytes())
    built, y_span = built.attach(y.tobytes())
    rehearsal = Rehearsal(x=x_span, y=y_span, dtype=x.dtype.name, training=len(x) - held_out, held_out=held_out)
    rehearsed = answers_of(replace(card.output, probabilities=False), y[: rehearsal.training])
    covered = len(np.unique(np.nonzero(rehearsed)[-1] if card.task is Task.MULTI_LABEL else rehearsed))
    others = "" if covered == card.classes else " The model can still forget the others."
    return replace(built, card=replace(built.card, rehearsal=rehearsal)).with_notes(
        f"The trainable file holds {len(x)} of the examples ({format_size(x.nbytes + y.nbytes)}). Everyone who gets it "
        "can read them: devices and their applications, gateways, brokers and viewers.",
        f"Devices rehearse {rehearsal.training} examples, in which the original sees {covered:,} of {card.classes:,} "
        f"classes.{others} {held_out} more examples measure each version's agreement with the original.",
    )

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
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.attachments import MAX_REHEARSAL_BYTES, Rehearsal
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.ordinary.teacher import deny_added_classes
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.detections import as_target
from fleetfed.shared.model.scoring.scores import answers_of
from fleetfed.shared.system.output import format_size

_MIN_EXAMPLES: Final = 16
_MIN_DETECTOR_PICTURES: Final = 10
"""The minimum for an object detector is lower, because `MAX_REHEARSAL_BYTES` holds only 13 pictures of 640 x 640."""
_HELD_OUT_FRACTION: Final = 0.2


def attach_examples(built: BuiltModel, examples: Dataset, data: bytes, network: Network) -> BuiltModel:
    """Attach as many examples as fit to the model, with notes on their size and on who can read them.

    Args:
        built: the trainable model.
        examples: the inputs, in random order.
        data: the original file.
        network: the imported part of the original.

    Raises:
        ConfigError: the model does not support rehearsal, or too few examples are given or fit the size limit.
    """
    card = built.card
    if not card.can_rehearse:
        raise ConfigError(
            "rehearsal needs a classifier or an object detector with one input, one output and a batch of at least 2. "
            "Omit --rehearse, or set --objective classification if the output holds class scores"
        )
    x = examples.x if examples.x.dtype == np.uint8 else examples.x.astype(card.inputs[0].dtype)
    example_bytes = x[0].nbytes + 4 * math.prod(card.output.rehearsed_shape)
    x = x[: MAX_REHEARSAL_BYTES // example_bytes]
    min_examples = _MIN_DETECTOR_PICTURES if card.objects else _MIN_EXAMPLES
    if len(x) < min_examples:
        raise ConfigError(
            f"rehearsal needs at least {min_examples} examples within {format_size(MAX_REHEARSAL_BYTES)}, but got "
            f"{len(examples)} of {format_size(example_bytes)} each. Pass more --examples, or omit --rehearse"
        )
    examples = examples.take(np.arange(len(x)))
    held_out_count = round(_HELD_OUT_FRACTION * len(x))
    y = _detections(built, examples) if card.objects else _logits(built, examples, held_out_count, data, network)

    built, x_span = built.attach(x.tobytes())
    built, y_span = built.attach(y.tobytes())
    rehearsal = Rehearsal(
        x=x_span, y=y_span, dtype=x.dtype.name, training=len(x) - held_out_count, held_out=held_out_count
    )
    covered_count = len(np.unique(_classes_in(y[: rehearsal.training], card)))
    class_count = card.objects.classes if card.objects else card.classes
    others = "" if covered_count == class_count else " The model can still forget the others."
    return replace(built, card=replace(built.card, rehearsal=rehearsal)).with_notes(
        f"The trainable file holds {len(x)} of the examples ({format_size(x.nbytes + y.nbytes)}). Everyone who gets it "
        "can read them: devices and their applications, gateways, brokers and viewers.",
        f"Devices rehearse {rehearsal.training} examples, in which the original sees {covered_count:,} of "
        f"{class_count:,} classes.{others} {held_out_count} more examples measure each version's agreement with the "
        "original.",
    )


def _logits(built: BuiltModel, examples: Dataset, held_out_count: int, data: bytes, network: Network) -> Array:
    card = built.card
    (output_spec,) = describe_outputs(network, card.task, None)
    original = Original(data, network, [output_spec.scores])
    scores = [
        original.run([example])[output_spec.scores] * output_spec.factor
        for example in examples.batch(np.arange(len(examples)))[0]
    ]
    logits = np.reshape(scores, (len(examples), *output_spec.output.shape))
    if not np.isfinite(logits).all():
        raise ConfigError("its output has NaN or infinity for some of the examples. Check their range")
    y = deny_added_classes(card, logits.astype(np.float32))
    # Rounding alone can change a third of a quantized file's answers. So take the held-out answers from the trainable
    # float32 file: any later disagreement is then caused by training.
    with Model(built.data, card) as model:
        initial_outputs = model.infer(examples.batch(np.arange(len(examples))[-held_out_count:])[0], chunk=1)
    y[-held_out_count:] = initial_outputs - 0.5 if card.output.probabilities else initial_outputs
    return y


def _detections(built: BuiltModel, examples: Dataset) -> Array:
    objects = built.card.objects
    assert objects is not None
    pictures = (examples.batch(np.array([row]))[0] for row in range(len(examples)))
    with Model(built.data, built.card) as model:
        return np.stack([as_target(model.infer(picture, chunk=1)[0], objects) for picture in pictures])


def _classes_in(y: Array, card: ModelCard) -> Array:
    if card.objects:
        return np.asarray(y[y[..., 3] > 0, 0])
    answers = answers_of(replace(card.output, probabilities=False), y)
    return np.nonzero(answers)[-1] if card.task is Task.MULTI_LABEL else answers

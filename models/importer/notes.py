"""Tell the user what an import has chosen, and what the converter has removed from the model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fleetfed.models.assembly.notes import BuildAdvice, Detail
from fleetfed.models.importer.interface import OutputSpec, last_operator
from fleetfed.models.importer.layers import Layer, find_layers_without_bias
from fleetfed.models.importer.network import ABSENT_TENSOR, Network
from fleetfed.models.importer.normalization import can_normalize, takes_only_pictures
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.model.card import ModelCard, Output, Task


def notes_on_training(network: Network, layers: Sequence[Layer], card: ModelCard) -> Iterator[str]:
    """Yield notes on what learns, and on what does not learn as it did in the source model."""
    yield Detail(
        f"{card.parameters:,} weights in {_format_layer_count(len(layers))} learn, each filter relative to its length. "
        "The file has lost dropout and regularizers; set weight_decay if the model overfits."
    )
    is_restorable = takes_only_pictures(card.inputs) and any(can_normalize(network, layer) for layer in layers[:-1])
    if card.statistics:
        restored = _format_layer_count(len(card.statistics) // 2)
        yield Detail(f"Batch normalization is restored in {restored}, from the examples.")
    elif is_restorable and not card.objects:
        yield BuildAdvice(
            "If the model had batch normalization, the converter has folded it into the weights. About 64 inputs like "
            "its original training data restore it (--examples)."
        )
    if any(network.tensors[node.input(1)].is_sparse for node in network.nodes if node.input(1) != ABSENT_TENSOR):
        yield (
            "The file is pruned, and its sparse kernels stay frozen. To train them, convert the model without "
            "EXPERIMENTAL_SPARSITY."
        )
    without_bias = find_layers_without_bias(network, layers)
    if without_bias:
        yield BuildAdvice(
            f"No bias learns in {_format_layer_count(len(without_bias))}, such as {without_bias[0].name}. "
            "A converter drops or "
            "merges biases that are all zero, so train the model a little before you convert it."
        )


def notes_on_interface(
    network: Network, output_specs: Sequence[OutputSpec], card: ModelCard, options: ImportOptions
) -> Iterator[str]:
    """Yield notes on the values that the model takes and returns."""
    for model_input, number in zip(card.inputs, network.inputs.values(), strict=True):
        if network.tensors[number].grid is not None:
            low, high = network.tensors[number].limits
            yield Detail(f"Input {model_input.name} takes unquantized values from {low:.4g} to {high:.4g}.")
    for output_spec in output_specs:
        output = output_spec.output
        stored = network.tensors[output_spec.tensor]
        if note := _note_on_objective(output, options):
            # Targets or a softmax settle the objective. Otherwise it is a guess.
            is_settled = options.y is not None or output.task is Task.CLASSIFICATION
            yield Detail(note) if is_settled else note
        last = last_operator(network, output_spec.tensor)
        if not output.classes and last is not None and network.tensors[last.outputs[0]].grid is not None:
            low, high = network.tensors[last.outputs[0]].limits
            yield f"The original file, and so every release, limits {stored.name!r} to {low:.4g} to {high:.4g}."


def _note_on_objective(output: Output, options: ImportOptions) -> str:
    if output.autoencodes:
        return f"Output {output.name} learns as an autoencoder, or as a regression if the data has targets."
    if options.objective:
        return ""
    if output.task is Task.REGRESSION:
        return f"Output {output.name} learns as a regression. For class scores, set --objective classification."
    return f"Output {output.name} has the objective {output.task}. To change that, set --objective."


def note_on_forgetting(card: ModelCard) -> str:
    """Return what keeps a trained model without rehearsal examples from forgetting, or the warning that it can."""
    return BuildAdvice(_describe_forgetting(card))


def _describe_forgetting(card: ModelCard) -> str:
    if card.added_classes:
        return (
            "The new classes can take examples of old classes that the devices do not see. Give the devices examples "
            "of the old classes too, or build with --examples and --rehearse."
        )
    if card.blends is not None:
        return (
            "Devices rehearse blends of their own examples, so that the model keeps most of the classes that they do "
            "not see. Real examples can keep more: --examples and --rehearse."
        )
    if not card.can_rehearse:
        return "The model can forget inputs that the devices do not see, and their scores do not show that."
    return (
        "The model can forget classes that the devices do not see, and their scores do not show that. To prevent most "
        "of it, build it with --examples and --rehearse."
    )


def _format_layer_count(count: int) -> str:
    return "1 layer" if count == 1 else f"{count} layers"

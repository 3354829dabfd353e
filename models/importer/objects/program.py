"""Turn an object detector's network into a program whose only output holds the decoded candidate boxes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fleetfed.models.autodiff.program import Program, Variables
from fleetfed.models.autodiff.shapes import concatenate
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.autodiff.training import TrainingVariables
from fleetfed.models.importer.interface import OutputSpec
from fleetfed.models.importer.layers import Layer
from fleetfed.models.importer.network import Network
from fleetfed.models.importer.objects.families import Family, Ssd, Yolo
from fleetfed.models.importer.objects.fomo import Fomo
from fleetfed.models.importer.objects.trained_logits import TrainedLogits, find_trained_logits
from fleetfed.models.importer.objects.yolov5 import YoloV5
from fleetfed.models.importer.options import ImportOptions
from fleetfed.models.importer.trainable import Trainable
from fleetfed.shared.data.names import find_name, first_names
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.card import MAX_FEATURE_VALUES_PER_EXAMPLE, Input, Output, Task
from fleetfed.shared.model.start import Start


def check_options(family: Family, options: ImportOptions) -> None:
    """Raise `ConfigError` for options that would change what a detector of this family cannot change."""
    if options.start not in ("", Start.TRAINED):
        raise ConfigError(f"it is an object detector ({family.name}), which must be trained already. Omit --start-as")
    can_grow = isinstance(family, YoloV5)
    fits_objective = not options.objective or (isinstance(family, Fomo) and options.objective == Task.CLASSIFICATION)
    if fits_objective and not options.classes and (can_grow or not options.add_classes):
        return
    problem = "whose head and objective are fixed. Omit --classes and --objective"
    remedy = "pass --add-classes"
    if not can_grow:
        problem = "whose classes and objective are fixed. Omit --classes, --add-classes and --objective"
        remedy = "rename an unneeded one with --label-file"
    raise ConfigError(
        f"it is an object detector ({family.name}), {problem}, or pass --output-tensor to reuse its backbone. To teach "
        f"it a new class, {remedy} (docs/how-to/object-detectors.md)"
    )


def choose_classes(family: Family, names: tuple[str, ...], options: ImportOptions) -> Objects:
    """Return the detector's settings with the classes to train. Raise `ConfigError` if the options do not fit.

    Added classes always learn. A fleet's model that gains a class keeps its threshold and its trained classes.
    """
    classes = family.objects.classes
    earlier = options.card.objects if options.card and options.add_classes else None
    trained = set(range(classes - options.add_classes, classes))
    if not options.train_classes:
        trained.update(earlier.trained if earlier else ())
        # With an objective, the labels of a FOMO give the class of every cell.
        if options.objective or classes == 1:
            trained.update(range(classes))
    threshold = options.threshold or (earlier or family.objects).threshold
    objects = replace(family.objects, names=names, threshold=threshold, trains_hidden_layers=options.last_layers > 1)
    choices = f"a number from 0 to {objects.classes - 1}"
    choices += f", or a name such as {first_names(names)}" if names else ", or a name from --label-file"
    if not (options.train_classes or trained):
        raise ConfigError(
            f"it is an object detector ({family.name}), and would unlearn each class that the devices do not label. "
            f"Name each class that they label with `fleetfed model build --train-class`: {choices}"
        )
    renaming = ". For a new class, rename an unneeded one with --label-file" if names else ""
    if isinstance(family, YoloV5):
        renaming = ". For a new class, pass --add-classes"
    for requested in options.train_classes:
        matches = find_name(requested, names)
        if not matches and requested.isdecimal() and int(requested) < objects.classes:
            matches = [int(requested)]
        if len(matches) != 1:
            raise ConfigError(f"it has {len(matches) or 'no'} classes {requested!r}. Pass {choices}{renaming}")
        trained.update(matches)
    # A YOLOv5's objectness hides a new kind of object. Without other classes, there is no reason to keep it either.
    if objects.has_objectness and (options.add_classes or len(trained) == classes):
        objects = replace(objects, trains_hidden_layers=True)
    return replace(objects, trained=tuple(sorted(trained)))


def make_program(
    network: Network, family: Family, inputs: Sequence[Input], layers: Sequence[Layer], output: Output
) -> tuple[Program, str]:
    """Return the program, and the note on caching from `Trainable.caching`."""
    assert output.objects is not None
    if isinstance(family, Ssd | Yolo) and not output.objects.trains_hidden_layers:
        logits = find_trained_logits(network, family.logits, family.by_class, layers, output.objects.trained)
        if logits:
            return _with_short_step(network, family, inputs, layers, output, logits)
    network, tensors = family.for_training(network, layers)
    trainable = _trainable(network, tensors, inputs, layers)
    return _decoding_program(trainable, family, output), trainable.caching


def _with_short_step(
    network: Network,
    family: Ssd | Yolo,
    inputs: Sequence[Input],
    layers: Sequence[Layer],
    output: Output,
    logits: TrainedLogits,
) -> tuple[Program, str]:
    """Return what `make_program` does. A training step takes the boxes from the base, and scores no frozen class."""
    network, tensors = family.for_training(network, layers)
    network, boxes = family.with_boxes(network)
    trainable = _trainable(network, tensors, inputs, layers, fixed=[boxes])
    whole = _decoding_program(trainable, family, output)

    def forward(variables: Variables, feeds: Mapping[str, Tensor]) -> Sequence[Tensor]:
        if not isinstance(variables, TrainingVariables):
            return whole.forward(variables, feeds)
        (fixed_boxes,), heads = trainable.run_parts(variables, feeds, logits.heads)
        return [concatenate([family.decode(fixed_boxes), logits.join(heads)], 2)]

    return replace(whole, forward=forward), trainable.caching


def _trainable(
    network: Network,
    tensors: Sequence[int],
    inputs: Sequence[Input],
    layers: Sequence[Layer],
    fixed: Sequence[int] = (),
) -> Trainable:
    output_specs = [
        OutputSpec(output=Output(shape=network.tensors[number].shape[1:]), tensor=number, scores=number)
        for number in tensors
    ]
    # The frozen base rounds like the quantized release. Rounding can change the features so much that a head trained
    # on unrounded features detects nothing in the release.
    return Trainable(
        network,
        inputs,
        output_specs,
        layers,
        normalizations={},
        gains={},
        max_features=MAX_FEATURE_VALUES_PER_EXAMPLE,
        rounds_base=True,
        fixed=fixed,
    )


def _decoding_program(trainable: Trainable, family: Family, output: Output) -> Program:
    raw = trainable.program()

    def forward(variables: Variables, feeds: Mapping[str, Tensor]) -> list[Tensor]:
        return [family.candidates(raw.forward(variables, feeds))]

    return replace(raw, outputs=(output,), forward=forward)


def describe_training(family: Family, objects: Objects) -> str:
    """Return a note on what learns."""
    names = first_names([objects.name_of(number) for number in objects.trained])
    others = "The boxes and the other classes keep their weights."
    if objects.trains_hidden_layers:
        shared = "the objectness learns" if objects.has_objectness else "hidden layers learn"
        others = f"The scores of the other classes change too, because {shared}."
    if len(objects.trained) == objects.classes:
        others = "The boxes keep their weights."
    if objects.grid:
        others = "Only their centers count."
    return (
        f"It is an object detector ({family.name}). These classes learn: {names}. Label all their objects. {others} "
        f"Its score is F1 at a confidence of {objects.threshold:g}. If your application uses another, set --threshold."
    )

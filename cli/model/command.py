"""`fleetfed model`: build, publish, list, export and roll back models."""

from __future__ import annotations

import re
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from fleetfed.cli import exits, output
from fleetfed.cli.model.export import export
from fleetfed.cli.model.metrics import metrics
from fleetfed.cli.options.common import combined
from fleetfed.cli.options.control import ask, connected, control_options
from fleetfed.cli.options.data import column_options, file_options, with_reading
from fleetfed.cli.options.model_files import (
    batch_size_option,
    describing_options,
    imported,
    low_score_option,
    source_options,
    warn_of_size,
)
from fleetfed.sdk.client.pages import ask_versions
from fleetfed.shared.control import commands
from fleetfed.shared.control.replies import VersionRow
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError, FleetFedError
from fleetfed.shared.system import console, extras
from fleetfed.shared.system.output import format_size
from fleetfed.shared.wire.metric import AGREEMENT_KEY, Score

if TYPE_CHECKING:
    from fleetfed.models.builder import BuiltModel, Findings
    from fleetfed.sdk.checks.preview import Preview

_PUBLISH_TIMEOUT_SECONDS = 120.0
_WEIGHTS_SUFFIXES: Final = (".npz", ".safetensors")


@click.group(epilog=output.example("fleetfed model build cnn.keras --out models", "fleetfed model list"))
def model() -> None:
    """Build, publish and roll back models."""


def _target_options(function: output.F) -> output.F:
    """Add the options that describe the targets. The command receives ``target_shape``, ``data`` and ``targets``."""
    file = click.Path(path_type=Path, exists=True)
    # --targets is hidden, because only other commands use it, to pass targets that they have already read.
    function = click.option("--targets", type=file, hidden=True)(function)
    function = click.option(
        "--target-shape",
        metavar="A,B,…",
        callback=_parse_shape,
        help="Shape of one example's target, for a custom loss.",
    )(function)
    return click.option(
        "--data",
        type=file,
        help="Examples, as a device stores them. The model is built for the shape of their targets. An untrained "
        "one takes their column names or sample rate.",
    )(function)


_start_option = click.option(
    "--start-as",
    "start",
    type=click.Choice(["trained", "new-head", "random"]),
    help="State of the weights, which decides how the model trains by default.  [default: guessed from the weights]",
)
_fit_option = click.option(
    "--fit",
    type=click.Choice(["stretch", "crop", "pad"]),
    help="How your application gives a picture the input's size.  [default: pad for a YOLO, crop for a FOMO, "
    "otherwise stretch]",
)
_import_options = combined(
    click.option(
        "--examples",
        type=click.Path(path_type=Path, exists=True),
        help="For a .tflite: about 64 inputs like its original training data. For pictures, they restore batch "
        "normalization.",
    ),
    click.option(
        "--rehearse",
        is_flag=True,
        help="For a .tflite: let devices also train on --examples, so that the model keeps classes that they do not "
        "see. Everyone who gets the trainable file can read those examples.",
    ),
    click.option(
        "--last-layers",
        type=click.IntRange(1),
        metavar="N",
        help="For a .tflite: train only the last N layers.  [default: all; 1 with --add-classes, and for an "
        "object detector]",
    ),
    click.option(
        "--train-class",
        "train_classes",
        multiple=True,
        metavar="CLASS",
        help="For an object detector: a class that the devices label, by name or number. Only these learn. Repeatable.",
    ),
    click.option(
        "--threshold",
        type=click.FloatRange(0, 1, min_open=True, max_open=True),
        metavar="CONFIDENCE",
        help="For an object detector: your application's confidence threshold, at which F1 is measured.  "
        "[default: 0.25 for a YOLO, otherwise 0.5]",
    ),
    click.option(
        "--classes", type=click.IntRange(2), metavar="N", help="Number of classes. A .tflite gets a new head for them."
    ),
    click.option(
        "--add-classes",
        type=click.IntRange(1),
        metavar="N",
        help="For a .tflite: append N classes. Applications get the same file with more scores.",
    ),
    click.option(
        "--output-tensor",
        "outputs",
        multiple=True,
        metavar="TENSOR",
        help="For a .tflite: train up to this output or tensor, by name or number. Repeatable.  [default: all outputs]",
    ),
)


def _parse_shape(_context: click.Context, _option: click.Parameter, text: str | None) -> tuple[int, ...] | None:
    if text is not None and not re.fullmatch(r"[1-9]\d*(,[1-9]\d*){0,4}", text):
        raise click.BadParameter("expected up to five sizes separated by commas, such as 5,4")
    return None if text is None else tuple(map(int, text.split(",")))


def _reject_logs(source: str, data: Path | None) -> None:
    from fleetfed.models.sensors import description

    if data and description.is_description(source):
        advice = "`fleetfed backtest LOG --model` tries a detector on logs, and `fleetfed quickstart` any description"
        raise ConfigError(f"{source} is a description, which takes no --data. {advice}")


def _build_options(options: dict[str, Any], reading: DataConfig) -> dict[str, Any]:
    examples = options["examples"] and replace(reading, path=options["examples"])
    return {name: value for name, value in (options | {"examples": examples}).items() if value}


def _read_targets(data: Path | None, targets: Path | None, reading: DataConfig) -> object:
    import numpy as np

    from fleetfed.sdk.data.datasets import first_source
    from fleetfed.shared.data import dataset

    return dataset.read_targets(first_source(data, reading)) if data else np.load(targets) if targets else None


@model.command(
    epilog=output.example(
        "fleetfed model build cnn.keras --out models",
        "fleetfed model build deployed.tflite --examples samples.npz --rehearse --out models",
        "fleetfed model build deployed.tflite --classes 3 --last-layers 1 --out models",
        "fleetfed model build detector.py:net --data examples.npz --out models",
        "fleetfed model build mymodel.py:net --loss mse --out models",
        "fleetfed model build mypackage.nets:wrist --batch-size 32 --out models",
        "fleetfed model build weights.npz --name prices --classes 10",
        "fleetfed model build digits --seed 7 --out models",
    )
)
@click.argument("source")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("models"),
    show_default=True,
    help="Output directory.",
)
@batch_size_option
@click.option(
    "--name",
    default="",
    help="Name of the model and its files.  [default: the Keras model's name, or the name of SOURCE]",
)
@describing_options
@source_options
@_start_option
@_fit_option
@_target_options
@_import_options
@column_options
@file_options
@with_reading
@click.option(
    "--frozen",
    type=click.Choice(["float32", "float16", "int8"]),
    help="Data type of frozen weights. Smaller types shrink the first download.  [default: float32]",
)
@click.option("--gradient-clipping", is_flag=True, help="Build in support for gradient clipping (training.clip_norm).")
@click.option(
    "--standardize",
    type=click.Path(path_type=Path),
    metavar="FILE|device",
    help="Output of `fleetfed data describe --json`. The model then standardizes its input and numeric targets. "
    "For an anomaly detector, pass `device`: each device then uses its own statistics.",
)
@click.option("--input-unit", default="", help="Unit of the inputs, such as g. For display only.")
@click.option(
    "--seed", type=click.IntRange(0), default=1, help="Random seed for the initial weights of a built-in model."
)
@output.json_option
def build(
    source: str,
    out: Path,
    data: Path | None,
    targets: Path | None,
    reading: DataConfig,
    seed: int,
    as_json: bool,
    **options: Any,
) -> None:
    """Build a trainable model file and its model card.

    SOURCE is an ordinary .tflite file, a .keras or .h5 file, file.py:function, module:function, or the name of a
    built-in model (digits, fedkeeper_cnn, fedkeeper_dense, flox_cnn, wrist). It may also be a .toml file that
    describes sensor channels (docs/how-to/sensors.md). Only Keras models need TensorFlow.

    An .npz or .safetensors file of named weights becomes a model for a custom trainer (docs/how-to/trainers.md).

    To find out quickly whether a model can be built, run `fleetfed model check`.
    """
    from fleetfed.models import tflite_source
    from fleetfed.models.assembly.built import (
        ORIGIN_DROPPED_NOTE,
        STANDARDIZE_ON_DEVICE,
        scaled_on_device,
        scaling_advice,
    )
    from fleetfed.models.assembly.notes import notes_to_print
    from fleetfed.models.loader import SourceKind, load_model, source_kind

    def notify(line: str) -> None:
        if not as_json:
            click.echo(line, err=True)

    options["clip"] = options.pop("gradient_clipping")
    build_options = _build_options(options, reading)
    is_on_device = build_options.get("standardize") == Path(STANDARDIZE_ON_DEVICE)
    if is_on_device:
        del build_options["standardize"]
    notes = []
    if source.endswith(_WEIGHTS_SUFFIXES):
        built = _build_weights(Path(source), build_options | ({"data": data} if data else {}))
        _protect_original(Path(source), out, built)
    elif (kind := source_kind(source)) is not SourceKind.KERAS:
        if data and kind is SourceKind.BUILT_IN:
            raise click.UsageError(f"{source} is a built-in model, which takes no --data. Omit it")
        built = load_model(source, seed=seed, targets=lambda: _read_targets(data, targets, reading), **build_options)
        if tflite_source.is_tflite(source):
            _protect_original(Path(source), out, built)
        elif kind is SourceKind.DESCRIPTION and tflite_source.is_ordinary(out / f"{built.card.name}.tflite"):
            raise ConfigError(f"the result would overwrite {out / built.card.name}.tflite. Choose a different --out")
        notes = notes_to_print(built.notes, keeps_model=True)
    else:
        _require_keras(build_options, purpose="building a model")
        from fleetfed.models import builder

        notify(f"Building {source}; TensorFlow takes a while to start …")
        fit = build_options.pop("fit", "")
        built = builder.build_from_source(
            source, y=_read_targets(data, targets, reading), on_progress=notify, **build_options
        ).with_fit(fit)
    if data:
        built = _with_inputs_of(data, reading, built)
    if is_on_device:
        if built.card.origin is not None:
            notes.append(ORIGIN_DROPPED_NOTE)
        built = scaled_on_device(built)
    advice = scaling_advice(built.card)
    if advice:
        notes.append(advice)
    _show_built(built, built.save(out), as_json)
    for note in notes:
        notify(f"Note: {note}")


def _with_inputs_of(data: Path, reading: DataConfig, built: BuiltModel) -> BuiltModel:
    from fleetfed.sdk.data.datasets import first_source
    from fleetfed.shared.data import dataset

    return replace(built, card=dataset.complete_inputs(built.card, first_source(data, reading)))


def _show_built(built: BuiltModel, model_file: Path, as_json: bool) -> None:
    from fleetfed.models.assembly.size import size_warnings

    card = built.card
    notes = built.notes
    card_file = model_file.with_suffix(".card")
    facts: dict[str, object] = {
        "model": model_file,
        "card": card_file,
        "name": card.name,
        "bytes": model_file.stat().st_size,
        "parameters": card.parameters,
        "classes": card.objects.classes if card.objects else card.classes,
    }
    has_graph = card.suffix == ".tflite"
    if has_graph:
        facts |= {"input_shape": list(card.input_shape), "input_range": list(card.inputs[0].range), "batch": card.batch}
        described = {"columns": list(card.inputs[0].columns), "sample_rate": card.inputs[0].sample_rate}
        facts |= {name: value for name, value in described.items() if value}
    else:
        facts["tensors"] = {slot.name: list(slot.shape) for slot in card.tensors}
    if as_json:
        remarks = {"notes": notes, "warnings": size_warnings(card)}
        output.print_json(facts | {name: lines for name, lines in remarks.items() if lines})
    else:
        click.echo(f"Model {card.name} is built.")
        output.pairs(facts)
        warn_of_size(card)
        if has_graph and not (card.inputs[0].range or card.series or card.scales_on_device):
            click.echo(
                "Devices cannot detect wrongly scaled data for this model. Set --input-range to enable the check.",
                err=True,
            )


def _build_weights(file: Path, build_options: dict[str, Any]) -> BuiltModel:
    from fleetfed.models.assembly.built import BuiltModel
    from fleetfed.models.pytorch.tensors import build_from_tensors, read_arrays

    if build_options.keys() - {"name", "classes", "class_names"}:
        raise click.UsageError(f"{file} has only weights. Describe it only with --name, --classes and class names")
    names = build_options.get("class_names", ())
    data, card = build_from_tensors(
        read_arrays(file),
        name=build_options.get("name", file.stem.lower()),
        classes=build_options.get("classes", len(names)),
        class_names=names,
    )
    return BuiltModel(data=data, card=card)


def _protect_original(source: Path, out: Path, built: BuiltModel) -> None:
    """Raise `ConfigError` if the result would replace the file that is imported."""
    target = out / f"{built.card.name}{built.card.suffix}"
    if target.exists() and target.samefile(source) and source.read_bytes() != built.data:
        raise ConfigError(f"the result would overwrite {source}. Choose a different --out or --name")


def _require_keras(build_options: dict[str, Any], *, purpose: str) -> None:
    from fleetfed.models.tflite_source import IMPORT_OPTIONS

    if build_options.keys() & IMPORT_OPTIONS:
        raise click.UsageError(
            "--examples, --rehearse, --last-layers, --train-class, --threshold, --classes, --add-classes and "
            "--output-tensor apply only to a .tflite file"
        )
    extras.require("model", "tensorflow", purpose=purpose)


@model.command(
    epilog=output.example(
        "fleetfed model check cnn.keras",
        "fleetfed model check deployed.tflite --data recordings",
        "fleetfed model check mymodel.py:net --loss mse",
    )
)
@click.argument("source")
@describing_options
@source_options
@_start_option
@_fit_option
@_target_options
@_import_options
@column_options
@file_options
@with_reading
@low_score_option
@output.json_option
def check(
    source: str,
    data: Path | None,
    targets: Path | None,
    reading: DataConfig,
    allow_low_score: bool,
    as_json: bool,
    **options: Any,
) -> int:
    """Check whether a model can be built, and list what devices do differently.

    SOURCE is a Keras model, a .tflite file or a description, as in `fleetfed model build`. The check takes seconds.
    With --data, it also shows what the model sees of that data, and a trained model's score for each output. That
    requires building a Keras model. The exit code is 2 if the model cannot be built, an imported or picture
    classifier scores near chance, or the data seems to have wrong labels or a wrong unit.

    For an object detector, it draws labels and detections into a new file in the current directory.
    """
    _reject_logs(source, data)
    build_options = _build_options(options, reading)
    findings, built = _diagnose(source, build_options, _read_targets(data, targets, reading), has_data=data is not None)
    preview = _preview(findings, built, data, reading)
    if as_json:
        if built is not None:
            warn_of_size(built.card)
        preview.check(allow_low_score=allow_low_score)
        preview_fields: dict[str, Any] = {
            "preview": preview.lines,
            "warnings": preview.warnings,
            "accuracy": preview.accuracy,
        }
        preview_fields["scores"] = [score.to_json() for score in preview.scores]
        output.print_json({"problems": findings.problems, "notes": findings.notes, **findings.facts, **preview_fields})
    elif findings.problems:
        click.echo(f"{source} cannot be built:")
        for problem in findings.problems:
            click.echo(f"- {problem.what}\n  {problem.instead}")
    else:
        _show_findings(findings, preview)
        if built is not None:
            warn_of_size(built.card)
        preview.check(allow_low_score=allow_low_score)
    return exits.CONFIG if findings.problems else 0


def _show_findings(findings: Findings, preview: Preview) -> None:
    """Print the verdict on a model that can be built, then the facts, and last what may need a decision."""
    from fleetfed.models.assembly.notes import Detail, notes_to_print

    doubt = ", but it does not seem to fit the data" if preview.stop_reason else ""
    click.echo(f"The model can be built{doubt}.")
    output.pairs(findings.facts | {"weights_bytes": format_size(findings.facts["weights_bytes"])})
    details = [note for note in findings.notes if isinstance(note, Detail)]
    notes = [f"Note: {note}" for note in notes_to_print(findings.notes, keeps_model=False)]
    for line in (*details, *preview.lines, *notes, *(f"Warning: {warning}" for warning in preview.warnings)):
        click.echo(line)


def _diagnose(
    source: str, build_options: dict[str, Any], y: object, *, has_data: bool
) -> tuple[Findings, BuiltModel | None]:
    """Return the findings on a model, and the model if it had to be built."""
    from fleetfed.models import builder
    from fleetfed.models.loader import SourceKind, load_model, source_kind

    if source.endswith(_WEIGHTS_SUFFIXES):
        raise ConfigError(f"{source} has only weights, so there is nothing to check. Run `fleetfed model build`")
    try:
        if source_kind(source) is SourceKind.KERAS:
            return _diagnose_keras(source, build_options, y, has_data=has_data)
        built = load_model(source, targets=lambda: y, **build_options)
    except builder.CannotBuildError as error:
        return builder.Findings(problems=error.problems), None
    return builder.findings_of(built), built


def _diagnose_keras(
    source: str, build_options: dict[str, Any], y: object, *, has_data: bool
) -> tuple[Findings, BuiltModel | None]:
    from fleetfed.models import builder
    from fleetfed.models.assembly.built import describe_input
    from fleetfed.models.assembly.pictures import with_fit

    _require_keras(build_options, purpose="checking a model")
    fit = build_options.pop("fit", "")
    described = ("input_range", "class_names", "columns", "sample_rate")
    hints = {name: value for name, value in build_options.items() if name not in described}
    findings = builder.diagnose(source, y=y, **hints)
    if findings.problems:
        return findings, None
    inputs = describe_input(findings.inputs, build_options.get("input_range"), "", build_options.get("columns", ()))
    findings = replace(findings, inputs=with_fit(inputs, fit))
    if not has_data:
        return findings, None
    built = builder.build_from_source(source, y=y, **build_options).with_fit(fit)
    takes_pictures = any(model_input.pixel_rule for model_input in findings.inputs)
    return findings, built if takes_pictures or built.card.counts_as_trained else None


def _preview(findings: Findings, built: BuiltModel | None, data: Path | None, reading: DataConfig) -> Preview:
    from fleetfed.sdk.checks import box_drawing, preview

    if built is None or data is None:
        return preview.without_data(findings.inputs, built.card if built else None)
    result = preview.of_path(built.data, built.card, data, reading)
    if not result.samples:
        return result
    try:
        path = box_drawing.save_drawing(result.samples, built.card, Path())
    except (ConfigError, OSError) as error:
        return replace(result, warnings=[*result.warnings, f"the boxes were not drawn: {error}"])
    line = f"{path} shows {len(result.samples)} of your pictures, with labels in green and detections in red."
    return replace(result, lines=[*result.lines, line])


@model.command(epilog=output.example("fleetfed model publish models/cnn.tflite"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--card", type=click.Path(path_type=Path, dir_okay=False), help="Model card.  [default: FILE with the suffix .card]"
)
@control_options
@output.json_option
def publish(file: Path, card: Path | None, config: Path, timeout: float, as_json: bool) -> None:
    """Upload a model file, and publish it as the next version to train.

    FILE may also be an ordinary .tflite file, a .keras or .toml file, or a built-in model. These are built first.

    Applications keep their release, unless this is the first trained model. See `fleetfed release promote`.
    """
    from fleetfed.cloud_coordinator.coordinator.training.operator_versions import read_model
    from fleetfed.sdk.client.models import upload_model

    with nullcontext(file) if card else imported(file) as path:
        source = read_model(path, card or path.with_suffix(".card"))
    warn_of_size(source.card)
    files = (source.file, source.encoded_card, source.patch)
    seconds = max(timeout, _PUBLISH_TIMEOUT_SECONDS)
    _show(connected(config, lambda client: upload_model(client, *files, timeout=seconds), timeout=timeout), as_json)
    with suppress(FleetFedError):  # The model is published, so the command must not fail.
        for warning in ask(config, commands.GetStatus(), timeout=timeout).warnings:
            click.secho(console.printable(f"Warning: {warning}"), fg="yellow", err=True)


@model.command(name="list", epilog=output.example("fleetfed model list", "fleetfed model list --limit 5 --json"))
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=20,
    show_default=True,
    help="Maximum number of versions to list.",
)
@control_options
@output.json_option
def list_(limit: int, config: Path, timeout: float, as_json: bool) -> None:
    """List the model versions, latest first."""
    versions = connected(config, lambda client: ask_versions(client, limit=limit), timeout=timeout)
    if as_json:
        output.print_json({"versions": versions})
        return
    metric = output.metric(row.metrics for row in versions)
    agreement = [f"{AGREEMENT_KEY}>"] if any(AGREEMENT_KEY in row.metrics for row in versions) else []
    output.table(
        ("version>", f"{metric}>", *agreement, "loss>", "devices>", "created", "name", "sha256", "parent>"),
        (
            (
                row.version,
                output.score(row.metrics, metric),
                *([row.metrics.get(AGREEMENT_KEY)] if agreement else []),
                row.metrics.get("loss", row.metrics.get("holdout_loss")),
                row.contributors,
                output.when(row.created),
                row.name,
                row.sha256[:12],
                row.parent,
            )
            for row in versions
        ),
        empty="no versions yet; publish one with `fleetfed model publish`",
        spare=("parent", "sha256", "loss"),
    )
    if any(score.held_out for row in versions if (score := Score.of(row.metrics))):
        print("* measured on the devices' held-out examples, in the round that started from this version")


@model.command(epilog=output.example("fleetfed model show", "fleetfed model show 12"))
@click.argument("version", type=click.IntRange(1), required=False)
@control_options
@output.json_option
def show(version: int | None, config: Path, timeout: float, as_json: bool) -> None:
    """Show a model version (by default, the current one)."""
    _show(ask(config, commands.ShowVersion(version=version), timeout=timeout), as_json)


@model.command(epilog=output.example("fleetfed model rollback 12"))
@click.argument("version", type=click.IntRange(1))
@control_options
@output.json_option
def rollback(version: int, config: Path, timeout: float, as_json: bool) -> None:
    """Roll training back by republishing an earlier version as a new one.

    Applications keep their release. To roll them back too, pass the new version to `fleetfed release promote`.
    """
    _show(ask(config, commands.RollBackModel(version=version), timeout=max(timeout, _PUBLISH_TIMEOUT_SECONDS)), as_json)


model.add_command(export)
model.add_command(metrics)


def _show(result: VersionRow, as_json: bool) -> None:
    if as_json:
        output.print_json(result)
    else:
        output.pairs(to_table(result), first=("version", "name", "sha256", "origin", "parent", "created", "metrics"))

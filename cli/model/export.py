"""`fleetfed model export`: export the trained model for use in other software."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NotRequired, TypedDict

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import control_options, operator_config
from fleetfed.cli.options.data import file_options, with_reading
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.console import printable
from fleetfed.shared.system.output import format_size

if TYPE_CHECKING:
    from fleetfed.models.export.compare import Comparison
    from fleetfed.shared.model.card import ModelCard


class _ComparisonRow(TypedDict):
    weights: str
    bytes: int
    metric: str
    value: float
    others: NotRequired[dict[str, float]]


class _ExportInfo(TypedDict, total=False):
    file: Path
    version: int
    name: str
    note: str
    warning: str
    input: str
    card: Path
    bytes: int
    patch: Path
    patch_bytes: int
    mean: tuple[float, ...] | str
    std: tuple[float, ...]
    target_mean: tuple[float, ...]
    target_std: tuple[float, ...]
    compared: list[_ComparisonRow]


@click.command(
    epilog=output.example(
        "fleetfed model export --out model.tflite",
        "fleetfed model export --version 12 --out version12.tflite",
        "fleetfed model export --int8 --data examples.npz --out model_int8.tflite",
        "fleetfed model export --into deployed.tflite --out improved.tflite",
        "fleetfed model export --keras cnn.keras --out trained.keras",
        "fleetfed model export models/cnn.tflite --out small.tflite",
    )
)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, exists=True), required=False)
@click.option(
    "--out", type=click.Path(path_type=Path, dir_okay=False), required=True, help="Output file. It must not exist yet."
)
@click.option("--version", type=click.IntRange(1), help="Export this version. Requires a running coordinator.")
@click.option("--latest", is_flag=True, help="Export the latest version, even if it was not released.")
@click.option(
    "--after",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="Previous export deployed on the devices. Weights are rounded so that the patch is small.",
)
@click.option(
    "--int8", is_flag=True, help="Export an int8 model for the Edge TPU and microcontrollers. Requires --data."
)
@click.option(
    "--data",
    type=click.Path(path_type=Path, exists=True),
    help="Representative examples in a device's data format, used to calibrate --int8 and to evaluate the export.",
)
@file_options
@with_reading
@click.option(
    "--keras", "source", default="", help="Export a Keras model by loading the trained weights into this Keras source."
)
@click.option(
    "--into",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    metavar="ORIGINAL",
    help="Fail unless the result is this ordinary .tflite with the trained weights.",
)
@click.option("--trainable", is_flag=True, help="Export the fleet's exact trainable file and its card.")
@control_options
@output.json_option
def export(
    file: Path | None,
    out: Path,
    version: int | None,
    latest: bool,
    after: Path | None,
    int8: bool,
    data: Path | None,
    reading: DataConfig,
    source: str,
    into: Path | None,
    trainable: bool,
    config: Path,
    timeout: float,
    as_json: bool,
) -> None:
    """Export the trained model for use in other software.

    By default, the command exports the current release, which is the version that applications on the devices use. This
    requires only the broker to be running. To export a local model instead, pass a .tflite FILE with its .card in the
    same directory.

    The result is a small inference-only .tflite file. It works with XNNPACK and other delegates, the Coral compiler and
    TFLite Micro. For an imported model, the result is the original file with the trained weights, as on devices.
    Applications and firmware then need no change.
    """
    from fleetfed.shared.model.card import ModelCard

    if int8 + bool(source) + trainable + bool(after) + bool(into) > 1:
        raise click.UsageError("--int8, --keras, --into, --trainable and --after are mutually exclusive")
    if bool(file) + bool(version) + latest > 1:
        raise click.UsageError("FILE, --version and --latest are mutually exclusive")
    if int8 and data is None:
        raise click.UsageError("--int8 needs --data, because calibration requires representative examples")
    # Also reject a leftover .card or .patch with the same name, which would be taken for part of this export.
    for path in (out,) if int8 or source else (out, out.with_suffix(".card"), out.with_suffix(".patch")):
        if path.exists():
            raise CommandFailedError(f"{path} already exists. Choose a different name.")
    if source and out.suffix != ".keras":
        raise click.UsageError(f"with --keras, --out must end in .keras (got {out.name})")
    trained, encoded, facts = _read_local(file) if file else asyncio.run(_fetch(config, timeout, version, latest))
    card = ModelCard.decode(encoded)
    if card.is_local_detector and not trainable:
        raise CommandFailedError(
            "the built-in detector has no model to export: its scores come from each device's own calibration. "
            "Subscribe to the device's results instead (docs/how-to/sensors.md)."
        )
    out.parent.mkdir(parents=True, exist_ok=True)
    examples = replace(reading, path=data) if data else None
    if into or (card.origin and not (int8 or source or trainable or after)):
        written = _write_into(into, trained, encoded, out, examples)
    else:
        written = _write(
            trained, encoded, out, after=after, int8=int8, data=examples, source=source, trainable=trainable
        )
    if trainable and card.rehearsal:
        written["warning"] = "This is the fleet's exact file, so it holds the rehearsal examples."
    facts = {"file": out, **facts, **written}
    if card.scales_on_device:
        facts["input"] = "standardized values, (x - mean) / std. Each device has its mean and std in release/model.json"
    if as_json:
        output.print_json(facts)
        return
    compared = facts.pop("compared", [])
    output.pairs(facts)
    if compared:
        _print_comparison(compared, title=f"On the examples of {data}:")


def _read_examples(data: DataConfig, card: ModelCard) -> Comparison:
    from fleetfed.models.export.compare import Comparison

    comparison = Comparison(data, card)
    for note in comparison.notes:
        click.echo(f"Warning: {printable(note)}", err=True)
    click.echo(f"Scoring {comparison.examples:,} examples.", err=True)
    return comparison


def _print_comparison(compared: list[_ComparisonRow], *, title: str) -> None:
    rows = []
    for row in compared:
        values = row["value"], *row.get("others", {}).values()
        rows.append((row["weights"], format_size(row["bytes"]), *(f"{value:.4g}" for value in values)))
    names = compared[0]["metric"], *compared[0].get("others", {})
    output.table(("weights", "size>", *(f"{name}>" for name in names)), rows, title=title)


def _read_local(file: Path) -> tuple[bytes, bytes, _ExportInfo]:
    from fleetfed.cloud_coordinator.coordinator.training.operator_versions import read_model

    # In a device's release directory, the card describes the trainable NAME.fleet.tflite, so read that file instead.
    trainable = file.with_stem(f"{file.stem}.fleet")
    card = file.with_suffix(".card")
    if trainable.exists() and trainable.stat().st_size != file.stat().st_size:
        file = trainable
    model = read_model(file, card)
    return model.file, model.encoded_card, {"name": model.card.name}


async def _fetch(path: Path, timeout: float, version: int | None, latest: bool) -> tuple[bytes, bytes, _ExportInfo]:
    from fleetfed.sdk.client.control import ControlClient
    from fleetfed.sdk.client.models import download_version, fetch_model
    from fleetfed.shared.model.card import ModelCard

    config = operator_config(path)
    if version is None:
        download = await fetch_model(config, timeout=timeout, released=not latest)
    else:
        async with ControlClient(config, timeout=timeout) as client:
            download = await download_version(client, version)
    facts: _ExportInfo = {"version": download.version, "name": ModelCard.decode(download.card).name}
    if download.latest:
        facts["note"] = f"This is the current release. Use --latest to export version {download.latest}."
    return download.data, download.card, facts


def _write_into(path: Path | None, trained: bytes, encoded: bytes, out: Path, data: DataConfig | None) -> _ExportInfo:
    """Write the original file with the trained weights; return the facts to print."""
    from fleetfed.models import tflite_source
    from fleetfed.models.importer.original import predict_batches
    from fleetfed.shared.model.card import ModelCard
    from fleetfed.shared.model.ordinary.write_back import original_of, write_back
    from fleetfed.shared.model.runtime.interpreter import Model
    from fleetfed.shared.system.files import write_atomic

    card = ModelCard.decode(encoded)
    if path is not None:
        tflite_source.check_original(path, trained, card)
    original = original_of(trained, card)
    written = write_back(trained, card)
    facts: _ExportInfo = {"bytes": len(written.data)}
    if written.warning:
        facts["warning"] = written.warning
    if data is not None:
        comparison = _read_examples(data, card)
        with Model(trained, card) as model:
            rows = (
                ("original", original, comparison.measure(partial(predict_batches, original, card))),
                ("trained", trained, comparison.measure(lambda batches: map(model.infer, batches))),
                ("written back", written.data, comparison.measure(partial(predict_batches, written.data, card))),
            )
        facts["compared"] = []
        for name, file, scores in rows:
            (metric, value), *others = scores.items()
            row: _ComparisonRow = {"weights": name, "bytes": len(file), "metric": metric, "value": value}
            if others:
                row["others"] = dict(others)
            facts["compared"].append(row)
    write_atomic(out, written.data)
    return facts


def _write(
    trained: bytes,
    encoded: bytes,
    out: Path,
    *,
    after: Path | None,
    int8: bool,
    data: DataConfig | None,
    source: str,
    trainable: bool,
) -> _ExportInfo:
    """Write the requested format; return the facts to print."""
    from fleetfed.shared.model.card import ModelCard
    from fleetfed.shared.system.files import write_atomic

    card = ModelCard.decode(encoded)
    if card.objects and not trainable:
        remedy = "Omit --int8, --keras and --after" if card.origin else "It cannot be written back, so pass --trainable"
        raise ConfigError(
            f"model {card.name} is an object detector, which is exported in its original format. {remedy}"
        )
    if source:
        from fleetfed.models.export.keras_model import save_keras

        save_keras(source, trained, card, out)
        return {"bytes": out.stat().st_size}
    if trainable:
        write_atomic(out, trained)
        write_atomic(out.with_suffix(".card"), encoded)
        return {"card": out.with_suffix(".card"), "bytes": len(trained)}
    if not card.signatures:
        raise ConfigError(f"model {card.name} has weights but no TFLite graph. Export it with --trainable.")
    from fleetfed.models.export.inference import inference_card, make_inference_file

    plain = make_inference_file(trained)
    files = {"float32": plain}
    comparison = None if data is None else _read_examples(data, card)
    if int8:
        from fleetfed.models.export.integer import make_integer_file

        assert comparison is not None
        files["int8"] = make_integer_file(trained, card, comparison.x)
        write_atomic(out, files["int8"])
        facts: _ExportInfo = {"bytes": len(files["int8"])}
        if card.inputs[0].std:
            mean = "the window's last row" if card.output.forecasts else card.inputs[0].mean
            facts |= {"mean": mean, "std": card.inputs[0].std}
        if card.output.std:
            facts |= {"target_mean": card.output.mean, "target_std": card.output.std}
    else:
        inference_model_card = inference_card(plain, card)
        facts = {"card": out.with_suffix(".card"), "bytes": len(plain)}
        if after is not None:
            from fleetfed.models.export.rounding import round_to_patch

            rounded = round_to_patch(after.read_bytes(), plain, inference_model_card.table)
            plain = files["rounded"] = rounded.file
            write_atomic(out.with_suffix(".patch"), rounded.patch)
            facts |= {"patch": out.with_suffix(".patch"), "patch_bytes": len(rounded.patch)}
        write_atomic(out, plain)
        write_atomic(out.with_suffix(".card"), inference_model_card.encode())
    if comparison is not None:
        facts["compared"] = [
            {"weights": name, "bytes": len(content), "metric": score.metric, "value": score.value}
            for name, content in files.items()
            for score in [comparison.score(content, standardized=name == "int8")]
        ]
    return facts

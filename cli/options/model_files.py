"""The options that describe a model, and the model files of commands that sign or publish one."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from fleetfed.cli.options.common import combined
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.console import printable

if TYPE_CHECKING:
    from fleetfed.shared.model.card import ModelCard

_Source = TypeVar("_Source", bound=str | Path | None)


def _parse_input_range(_context: click.Context, _option: click.Parameter, texts: tuple[str, str] | None) -> Any:
    try:
        return texts and tuple(tuple(map(float, text.split(","))) for text in texts)
    except ValueError:
        raise click.BadParameter("expected two numbers such as -1 1, or two lists such as -2,-2,-1.8 2,2,2.6") from None


def _parse_columns(_context: click.Context, _option: click.Parameter, text: str | None) -> tuple[str, ...]:
    if not text:
        return ()
    from fleetfed.shared.data.formats.columns import parse_columns

    return parse_columns(text)


_description_options = combined(
    click.option(
        "--input-range",
        callback=_parse_input_range,
        nargs=2,
        metavar="LOW HIGH",
        help="Range of the inputs. For pictures: the values of black and white, such as -1 1, or R,G,B R,G,B. "
        "Devices reject other data that is far outside it.  [default: what the model file gives]",
    ),
    click.option(
        "--columns",
        callback=_parse_columns,
        metavar="A,B,…",
        help="Names of the table columns that hold the input, in the model's order.  [default: for an untrained model, "
        "those of the data]",
    ),
    click.option(
        "--sample-rate",
        type=click.IntRange(0, 10_000_000),
        default=0,
        metavar="HZ",
        help="Sample rate of the sound that the model takes. Devices reject other recordings.  [default: what the "
        "model file gives, or for an untrained model, that of the data]",
    ),
    click.option(
        "--class-name", "class_names", multiple=True, help="Name of a class. Repeat for each class, in order."
    ),
    click.option(
        "--label-file",
        type=click.Path(path_type=Path, dir_okay=False, exists=True),
        help="Text file with one class name per line, in order.  [default: a .tflite's packed label file, or the "
        "labels.txt next to it]",
    ),
)
source_options = combined(
    click.option(
        "--loss",
        help="Name of a Keras loss, such as mse or huber.  [default: the loss that the model was compiled with]",
    ),
    click.option(
        "--objective",
        type=click.Choice(["classification", "multi_label", "regression", "forecast", "reconstruction"]),
        help="Kind of prediction, if it cannot be inferred from the loss. With forecast, the targets are later rows "
        "of the input, and a Keras model predicts the change from the last row.",
    ),
)
batch_size_option = click.option(
    "--batch-size",
    type=click.IntRange(1, 4096),
    help="Examples per training step. It is fixed when the model is built. Keras's default is 32.  "
    "[default: 16, or 4 for an object detector]",
)
low_score_option = click.option(
    "--allow-low-score",
    is_flag=True,
    help="Continue even if a trained model scores near chance, or the data seems to have wrong labels or a wrong unit. "
    "A fleet's devices still check their units.",
)


def describing_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for what a model file may not specify. The command gets a label file as ``class_names``."""

    @wraps(command)
    def with_names(*, class_names: tuple[str, ...], label_file: Path | None, **kwargs: Any) -> Any:
        from fleetfed.models.labels import resolve_class_names

        return command(class_names=resolve_class_names(class_names, label_file), **kwargs)

    return _description_options(with_names)


def reject_if_built(source: str, loss: str | None, objective: str | None) -> None:
    """Raise `click.UsageError` if `source_options` are given for a model in which they are already fixed."""
    from fleetfed.models.loader import SourceKind, source_kind

    if (loss or objective) and source_kind(source) not in (SourceKind.KERAS, SourceKind.ORDINARY_TFLITE):
        raise click.UsageError(
            f"--loss and --objective apply only to a Keras model or an ordinary .tflite file, but {source} is neither. "
            "Omit them."
        )


def say(line: str) -> None:
    """Print a line about a model or its data to standard error."""
    click.echo(printable(line), err=True)


def warn_of_size(card: ModelCard) -> None:
    """Print a warning if devices with default settings reject a model."""
    from fleetfed.models.assembly.size import size_warnings

    for warning in size_warnings(card):
        say(f"Warning: {warning}")


@contextmanager
def imported(source: _Source) -> Iterator[_Source | Path]:
    """Yield the path of a model file with a card, which is built if necessary. None stays None.

    Raises:
        ConfigError: The model cannot be built, or is a function.
    """
    from fleetfed.models import keras_source
    from fleetfed.models.loader import SourceKind, load_and_report, source_kind

    if source is None or source_kind(source) is SourceKind.FILE_WITH_CARD:
        yield source
        return
    if source_kind(source) is SourceKind.KERAS and keras_source.is_function(str(source)):
        raise ConfigError(
            f"{source} is a function, which may return other weights each time, but the policy must allow exactly the "
            f"file that is published. Run `fleetfed model build {source}`, and pass the resulting .tflite file"
        )
    with tempfile.TemporaryDirectory(prefix="fleetfed-model-") as directory:
        yield load_and_report(source, say).save(Path(directory))

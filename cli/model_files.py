"""Let commands that expect a model with a card take an ordinary .tflite file or a description of channels too."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar

import click

from fleetfed.cli.options import combined

_Source = TypeVar("_Source", bound=str | Path | None)


def _ends(_context: click.Context, _option: click.Parameter, texts: tuple[str, str] | None) -> Any:
    try:
        return texts and tuple(tuple(map(float, text.split(","))) for text in texts)
    except ValueError:
        raise click.BadParameter("expected two numbers such as -1 1, or two lists such as -2,-2,-1.8 2,2,2.6") from None


_describing = combined(
    click.option(
        "--input-range",
        callback=_ends,
        nargs=2,
        metavar="LOW HIGH",
        help="Range of the inputs. For pictures: the values of black and white, such as -1 1, or R,G,B R,G,B. "
        "Devices reject other data that is far outside it.  [default: what the model file gives]",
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
low_score_option = click.option(
    "--allow-low-score", is_flag=True, help="Continue even if a trained model scores near chance on the data."
)


def describing_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for what a model may not give itself. The command gets ``input_range`` and ``class_names``."""

    @wraps(command)
    def with_names(*, class_names: tuple[str, ...], label_file: Path | None, **others: Any) -> Any:
        from fleetfed.models.labels import given_names

        return command(class_names=given_names(class_names, label_file), **others)

    return _describing(with_names)


def reject_if_built(source: str, loss: str | None, objective: str | None) -> None:
    """Raise `click.UsageError` if `source_options` are given for a model in which they are already fixed."""
    from fleetfed.models import keras_source, tflite_source

    if (loss or objective) and not (keras_source.is_keras_model(source) or tflite_source.is_ordinary(source)):
        raise click.UsageError(
            f"--loss and --objective apply only to a Keras model or an ordinary .tflite file, but {source} is neither. "
            "Omit them."
        )


@contextmanager
def imported(source: _Source, targets: Callable[[], Any] = lambda: None, **options: Any) -> Iterator[_Source | Path]:
    """Build an ordinary .tflite or a description, and yield the path of the result. Yield any other source as it is.

    Args:
        source: a model as the user has named it.
        targets: returns the targets of some examples, which show the objective, or None.
        options: options of an import.

    Raises:
        ConfigError: the file cannot be trained, or needs a converter.
    """
    from fleetfed.models import tflite_source
    from fleetfed.models.formats import reject_other_formats
    from fleetfed.models.sensors import description

    if source is not None:
        reject_other_formats(str(source))
    if source is not None and description.is_description(source):
        built = description.build(Path(source))
    elif source is not None and tflite_source.is_ordinary(source):
        click.echo(f"{source} has no card, so it is imported. For options, run `fleetfed model build` first.", err=True)
        built = tflite_source.build(Path(source), y=targets(), **options)
    else:
        yield source
        return
    for note in built.notes:
        click.echo(f"Note: {note}", err=True)
    with tempfile.TemporaryDirectory(prefix="fleetfed-model-") as directory:
        yield built.save(Path(directory))

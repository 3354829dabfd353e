"""Let commands that expect a model with a card take an ordinary .tflite file or a description of channels too."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import click

_Source = TypeVar("_Source", bound=str | Path | None)


@contextmanager
def imported(source: _Source, targets: Callable[[], Any] = lambda: None) -> Iterator[_Source | Path]:
    """Build an ordinary .tflite or a description, and yield the path of the result. Yield any other source as it is.

    Args:
        source: a model as the user has named it.
        targets: returns the targets of some examples, which show the task, or None.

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
        built = tflite_source.build(Path(source), y=targets())
    else:
        yield source
        return
    for note in built.notes:
        click.echo(f"Note: {note}", err=True)
    with tempfile.TemporaryDirectory(prefix="fleetfed-model-") as directory:
        yield built.save(Path(directory))

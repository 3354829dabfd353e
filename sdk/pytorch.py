"""Turn a PyTorch module into a model that a fleet can train. PyTorch is imported only if there is such a module."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from fleetfed.models.assembly.built import InputRange, check_batch_size
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.run import Run, with_size_warning
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.runtime.installed import require_torch
from fleetfed.shared.model.start import Start


def from_torch(
    module: Any,
    x: Any,
    y: Any = None,
    *,
    batch_size: int | None = None,
    objective: str = "",
    class_names: Sequence[str] = (),
    name: str = "",
    send_base: bool = False,
    input_range: InputRange | None = None,
    columns: Sequence[str] = (),
    sample_rate: int = 0,
    start: str = "",
) -> Run:
    """Return a PyTorch module as an untrained run, for `simulate`, `Run.save` or `Fleet.publish`.

    See docs/how-to/pytorch.md for the objectives and losses.

    Args:
        module: A ``torch.nn.Module`` whose trainable parameters are float32. It is not changed.
        x: Some examples, of shape (n, ...) in the layout that the module takes. For several inputs, pass a dictionary
            keyed by the arguments of ``forward``. A ``Dataset`` or ``DataLoader`` also supplies the targets.
            The examples determine shapes and dtypes, and are not stored. Pass floats, or integers for tokens.
        y: Their targets, as integer or string labels of shape (n,), or other numbers of shape (n, ...). Omit them for
            an autoencoder or a causal language model.
        batch_size: The number of examples in a training step. Defaults to a ``DataLoader``'s batch size, or else 32.
        objective: ``classification``, ``multi_label``, ``regression``, ``reconstruction`` or ``custom``. By default, it
            follows from the targets.
        class_names: The name of each class. Defaults to the sorted labels, if these are strings and cover all classes.
        name: The model's name. Defaults to the name of the module's class.
        send_base: Whether the model file includes the frozen tensors. By default, each device loads them itself, and
            the card pins their SHA-256.
        input_range: The expected range of the inputs. For pictures, these are the values of black and white, such as
            ``(-1, 1)``, optionally per channel. Picture files and bytes need it if the module is trained, or if ``x``
            has floats outside 0 to 1.
        columns: The names of the table columns that hold the input, in order. Tables with named columns need them.
            An untrained module takes those of a data frame ``x``.
        sample_rate: The sample rate of the sound that the module takes, in Hz. Audio files need it.
        start: ``trained``, ``new-head`` or ``random``, if the guess from the weights is wrong. It decides the default
            training; see docs/how-to/rounds.md#default-training.

    Raises:
        ConfigError: The module cannot be trained on these examples, or an argument is invalid.

    Examples:
        >>> import fleetfed
        >>> import torch
        >>> x, y = torch.randn(32, 4), torch.arange(32) % 2
        >>> start = fleetfed.from_torch(torch.nn.Linear(4, 2), x, y, class_names=["normal", "fault"])
        >>> start.card.input_shape, start.card.parameters
        ((4,), 10)
    """
    if not is_module(module):
        raise ConfigError(f"expected a torch.nn.Module, got {type(module).__name__}")
    objectives = [task for task in Task if task is not Task.NONE]
    if objective and objective not in objectives:
        raise ConfigError(f"there is no objective {objective!r}. Use one of: {', '.join(objectives)}")
    source = DataSource.of(x if y is None else (x, y), DataConfig(), name="from_torch")
    if batch_size is None:
        batch_size = batch_size_of(x)
    else:
        check_batch_size(batch_size)
        batch_size = int(batch_size)
    chosen_task = Task(objective) if objective else None
    described = {"class_names": class_names, "input_range": input_range, "columns": columns, "sample_rate": sample_rate}
    options = {"batch_size": batch_size, "task": chosen_task, "name": name, "start": Start.parse(start)}
    run = build(module, source, send_base=send_base, **options, **described)
    return with_size_warning(replace(run, card=dataset.complete_inputs(run.card, source.config, arrays=source.arrays)))


def batch_size_of(data: object) -> int:
    """Return the batch size of a ``DataLoader``, and the default for other data."""
    return getattr(data, "batch_size", None) or 32


def is_module(model: object) -> bool:
    """Return whether a model is a ``torch.nn.Module``."""
    return "torch" in sys.modules and isinstance(model, sys.modules["torch"].nn.Module)


def build(module: Any, source: DataSource, **options: Any) -> Run:
    """Return a module as a run, with the examples of a source. The options and errors are those of `from_torch`."""
    require_torch(purpose="a PyTorch module")
    from fleetfed.models.pytorch.module import build_from_module

    file, card = build_from_module(module, dataset.load(source.config, arrays=source.arrays), **options)
    return Run(model=file, card=card, module=module)

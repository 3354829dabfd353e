"""Turn a PyTorch module into a model that a fleet can train. PyTorch is imported only if there is such a module."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.run import Run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task
from fleetfed.shared.system import extras


def from_torch(
    module: Any,
    x: Any,
    y: Any = None,
    *,
    batch: int = 32,
    task: str = "",
    class_names: Sequence[str] = (),
    name: str = "",
) -> Run:
    """Return a PyTorch module as an untrained run, for `simulate`, `Run.save` or `Fleet.publish`.

    See docs/how-to/pytorch.md for the tasks and losses.

    Args:
        module: A ``torch.nn.Module`` with float32 parameters that returns one tensor. It is not changed.
        x: Some examples, of shape (n, ...) in the layout that the module takes. For several inputs, pass a dictionary
            keyed by the arguments of ``forward``. They determine shapes and dtypes, and are not stored.
        y: Their targets. Omit them for an autoencoder.
        batch: The number of examples in a training step.
        task: ``classification``, ``multi_label``, ``regression``, ``reconstruction`` or ``custom``. By default, it
            follows from the targets.
        class_names: The name of each class. Defaults to the sorted labels, if these are strings and cover all classes.
        name: The model's name. Defaults to the name of the module's class.

    Raises:
        ConfigError: The module cannot be trained on these examples, or an argument is invalid.
    """
    if not is_module(module):
        raise ConfigError(f"expected a torch.nn.Module, got {type(module).__name__}")
    if task and task not in (tasks := [each for each in Task if each is not Task.NONE]):
        raise ConfigError(f"there is no task {task!r}. Use one of: {', '.join(tasks)}")
    source = DataSource(DataConfig(), x if y is None else (x, y))
    return build(module, source, batch=batch, task=Task(task) if task else None, class_names=class_names, name=name)


def is_module(model: object) -> bool:
    """Return whether a model is a ``torch.nn.Module``."""
    return "torch" in sys.modules and isinstance(model, sys.modules["torch"].nn.Module)


def build(module: Any, source: DataSource, **options: Any) -> Run:
    """Return a module as a run, with the examples of a source. The options and errors are those of `from_torch`."""
    extras.require("torch", "safetensors", purpose="a PyTorch module")
    from fleetfed.models.builder.torch_module import build_from_module

    file, card = build_from_module(module, dataset.load(source.config, arrays=source.arrays), **options)
    return Run(model=file, card=card, module=module)

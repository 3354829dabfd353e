"""Build the model file and card of a PyTorch module, by running it on a few examples."""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from fleetfed.models.builder.tensors import build_from_tensors
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import Input, ModelCard, Output, Task
from fleetfed.shared.model.table import FLOAT32, INT32
from fleetfed.shared.model.torch_graph import custom_loss, forward, seeded
from fleetfed.shared.wire import limits

_TRIAL: Final = 2
"""Examples in the trial batch."""
_STATISTIC: Final = re.compile(r"(^|\.)running_(mean|var)$")
_VIEW: Final = re.compile("(View|Squeeze|Unsqueeze|Reshape|Permute|Transpose|Clone)")


def build_from_module(
    module: Any,
    data: Dataset,
    *,
    name: str = "",
    batch: int = 32,
    task: Task | None = None,
    class_names: Sequence[str] = (),
) -> tuple[bytes, ModelCard]:
    """Return a ``.safetensors`` file with a module's ``state_dict``, and its card.

    The weight table has the trainable parameters and the running statistics. All other tensors are constants of the
    file, so neither sketches nor noise change them.

    Args:
        module: The ``torch.nn.Module``, which is not changed.
        data: Some examples, read without a card.
        name, batch, task, class_names: As for `fleetfed.from_torch`.

    Raises:
        ConfigError: The module cannot be trained on these examples.
    """
    module = copy.deepcopy(module).cpu()
    if not any(each.requires_grad for each in module.parameters()):
        raise ConfigError("the module has no trainable parameters")
    if wrong := [key for key, each in module.named_parameters() if each.dtype != torch.float32]:
        raise ConfigError(f"parameter {wrong[0]} is not float32. Call module.float()")
    inputs, feeds, raw = _find_inputs(module.eval(), data)
    output = _describe_output(module, raw, data, inputs, task)
    names = tuple(class_names) or (tuple(sorted(data.names)) if len(data.names) == output.classes else ())
    state, aliases = {}, {}
    first: dict[int, str] = {}
    for key, tensor in module.state_dict(keep_vars=True).items():
        if first.setdefault(id(tensor), key) == key:
            state[key] = tensor
        else:
            aliases[key] = first[id(tensor)]
    arrays = {key: each.detach().numpy().copy(order="C") for key, each in state.items()}
    constants = {key for key, each in state.items() if not (each.requires_grad or _STATISTIC.search(key))}
    with seeded(0), torch.no_grad():
        forward(module.train(), inputs, feeds)
    after = module.state_dict()
    moved = [key for key in constants if state[key].is_floating_point() and not np.array_equal(after[key], arrays[key])]
    if moved:
        warnings.warn(
            f"training changes {min(moved)}, but it is reset in every round. Only trainable parameters and running "
            "statistics are aggregated",
            stacklevel=2,
        )
    file, card = build_from_tensors(
        {key: each for key, each in arrays.items() if key not in constants},
        name=name or re.sub(r"[^a-z0-9_-]", "", type(module).__name__.lower())[: limits.MAX_ID] or "module",
        constants={key: arrays[key] for key in constants},
        aliases=aliases,
    )
    outputs = (replace(output, class_names=names),)
    card = replace(card, builder="PyTorch", inputs=inputs, outputs=outputs, batch=batch, clips=True)
    try:
        return file, ModelCard.decode(card.encode())
    except RemoteProtocolError as error:
        raise ConfigError(f"model {card.name}: {error}") from error


def _find_inputs(module: Any, data: Dataset) -> tuple[tuple[Input, ...], dict[str, Array], Any]:
    """Return the inputs, a trial batch and its outputs. Integer data is tried as indices, and then as numbers."""
    parts = {name: part[np.arange(_TRIAL) % len(part)] for name, part in data.all_inputs.items()}
    has_table = any(isinstance(each, nn.Embedding | nn.EmbeddingBag) for each in module.modules())
    failure: Exception | None = None
    for dtype in (INT32, FLOAT32) if has_table else (FLOAT32,):
        feeds = {name: part.astype(dtype if part.dtype.kind in "iu" else FLOAT32) for name, part in parts.items()}
        inputs = tuple(Input(name=name, shape=part.shape[1:], dtype=part.dtype.name) for name, part in feeds.items())
        try:
            with seeded(0), torch.enable_grad():
                raw = forward(module, inputs, feeds)
        # The module is the user's code, and may raise anything.
        except Exception as error:  # noqa: BLE001
            failure = failure or error
            continue
        if not torch.is_tensor(raw) or not raw.ndim or len(raw) != _TRIAL:
            found = f"shape {tuple(raw.shape)}" if torch.is_tensor(raw) else f"a {type(raw).__name__}"
            raise ConfigError(
                f"the module returns {found} for a batch of {_TRIAL}, but must return one tensor with a row for each "
                "example. Concatenate several outputs, and split them in the module's `loss`"
            )
        return inputs, feeds, raw
    shapes = ", ".join(f"{name} of shape {part.shape}" for name, part in parts.items())
    raise ConfigError(
        f"the module fails on a batch with {shapes}: {type(failure).__name__}: {failure}. Pass examples in the layout "
        "that it takes, such as (n, channels, height, width), to fleetfed.from_torch()"
    ) from failure


def _describe_output(module: Any, raw: Any, data: Dataset, inputs: Sequence[Input], task: Task | None) -> Output:
    shape, y, custom = tuple(raw.shape[1:]) or (1,), data.y, custom_loss(module)
    if (
        len(shape) > 1
        and y.shape[1:] == shape[1:]
        and task in (None, Task.CLASSIFICATION)
        and _are_indices(y, shape[0])
    ):
        shape = (*shape[1:], shape[0])
    task = task or _guess_task(shape, y, has_loss=custom is not None)
    if task is Task.CUSTOM and custom is None:
        raise ConfigError("the task `custom` needs a module with an attribute `loss`")
    if task is Task.RECONSTRUCTION and [each.shape for each in inputs] != [shape]:
        raise ConfigError(
            f"the examples have no targets, and the output's shape {shape} is not the input's. Pass (x, y)"
        )
    classes = {Task.CLASSIFICATION: max(shape[-1], 2), Task.MULTI_LABEL: shape[-1]}.get(task, 0)
    single = task is Task.CLASSIFICATION and shape[-1] > 1
    standard = "cross_entropy" if single else "binary_cross_entropy" if classes else "mse_loss"
    ignored = getattr(custom, "ignore_index", -100) if single else -100
    return Output(
        shape=shape,
        task=task,
        loss=standard if custom is None else getattr(custom, "__name__", type(custom).__name__)[:100],
        custom_loss=custom is not None,
        classes=classes,
        probabilities=bool(classes) and _ends_in_probabilities(raw),
        ignore_class=None if ignored == -100 else ignored,
        custom_target=y.shape[1:] if task is Task.CUSTOM else (),
        steps=shape[:-1] if custom is None and task is not Task.RECONSTRUCTION else (),
    )


def _guess_task(shape: tuple[int, ...], y: Array, *, has_loss: bool) -> Task:
    if not y.size:
        return Task.RECONSTRUCTION
    target = tuple(n for n in y.shape[1:] if n != 1)
    if target == tuple(n for n in shape[:-1] if n != 1) and _are_indices(y, shape[-1]):
        return Task.CLASSIFICATION
    if target == tuple(n for n in shape if n != 1):
        if not np.isin(y, (0, 1)).all():
            return Task.REGRESSION
        return Task.CLASSIFICATION if len(shape) == 1 and (y.sum(axis=-1) == 1).all() else Task.MULTI_LABEL
    if not has_loss:
        raise ConfigError(
            f"targets of shape {y.shape[1:]} are neither class indices nor numbers for an output of shape {shape}. "
            "Give the module a method loss(outputs, targets)"
        )
    return Task.CUSTOM


def _are_indices(y: Array, scores: int) -> bool:
    """Return whether labels are integers. A single score can only tell 0 from 1, so it is a regression otherwise."""
    return bool(y.size) and y.dtype.kind == "i" and (scores > 1 or int(y.max()) <= 1)


def _ends_in_probabilities(raw: Any) -> bool:
    step = raw.grad_fn
    while step is not None and _VIEW.search(step.name()):
        step = step.next_functions[0][0]
    return step is not None and step.name().startswith(("Softmax", "Sigmoid"))

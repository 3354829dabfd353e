"""Build the model file and card of a PyTorch module, by running it on a few examples."""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from fleetfed.models.assembly.blends import with_blends
from fleetfed.models.assembly.built import BuiltModel, InputRange, describe_input
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.fitting.tokens import IGNORED_LABEL, MASK_INPUT_NAME, repeats_tokens, token_input
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.arrival import with_arrival
from fleetfed.shared.model.card import Input, ModelCard, Output, Task
from fleetfed.shared.model.pixels import UNKNOWN_PIXEL_RANGE
from fleetfed.shared.model.recipe import Rehearsed, choose_recipe, with_recipe
from fleetfed.shared.model.start import Start
from fleetfed.shared.model.table import FLOAT32, INT32
from fleetfed.shared.model.torch.graph import custom_loss, forward, seeded
from fleetfed.shared.model.torch.outputs import main_tensor
from fleetfed.shared.model.torch.state import copy_module, find_base, hash_base
from fleetfed.shared.wire import limits

_TRIAL_BATCH_SIZE: Final = 2
_ROUNDING_ERROR: Final = 1e-3
_RUNNING_STATISTIC_NAME_PATTERN: Final = re.compile(r"(^|\.)running_(mean|var)$")
_VIEW_OPERATION_PATTERN: Final = re.compile("(View|Squeeze|Unsqueeze|Reshape|Permute|Transpose|Clone)")


def build_from_module(
    module: Any,
    data: Dataset,
    *,
    name: str = "",
    batch_size: int,
    task: Task | None = None,
    class_names: Sequence[str] = (),
    send_base: bool = False,
    input_range: InputRange | None = None,
    columns: Sequence[str] = (),
    sample_rate: int = 0,
    start: Start | None = None,
) -> tuple[bytes, ModelCard]:
    """Return a ``.safetensors`` file with a module's tensors, and its card.

    The weight table has the trainable parameters and the running statistics of their layers. The frozen base is left
    out. All other tensors are constants of the file, so neither sketches nor noise change them.

    Args:
        module: The ``torch.nn.Module``, which is not changed.
        data: Some examples, read without a card.
        name, batch_size, task, class_names, send_base, input_range, columns, sample_rate, start: As for
            `fleetfed.from_torch`.

    Raises:
        ConfigError: The module cannot be trained on these examples.
    """
    trained = {key: parameter for key, parameter in module.named_parameters() if parameter.requires_grad}
    if not trained:
        raise ConfigError("the module has no trainable parameters")
    for key, parameter in trained.items():
        if parameter.dtype != torch.float32:
            raise ConfigError(f"parameter {key} is not float32. Call module.float()")
    base = find_base(module, trained)
    unsent_base = {} if send_base else base
    base_hash = hash_base(module, unsent_base) if unsent_base else b""
    module = copy_module(module, base).eval()
    inputs, feeds, raw = _find_inputs(module, data)
    output = _describe_output(module, raw, data, inputs, feeds, task)
    names = tuple(class_names)
    if not names and len(data.names) == output.classes:
        names = tuple(sorted(data.names))
    arrays, aliases = _read_tensors(module, without=unsent_base)
    constants = set()
    weights = {}
    for key, array in arrays.items():
        if key not in base and (key in trained or _RUNNING_STATISTIC_NAME_PATTERN.search(key)):
            weights[key] = array
        else:
            constants.add(key)
    _warn_of_lost_buffers(module, inputs, feeds)
    file, card = build_from_tensors(
        weights,
        name=name or _default_name(module),
        constants={key: arrays[key] for key in constants},
        metadata=("aliases", aliases) if aliases else None,
    )
    outputs = (replace(output, class_names=names),)
    card = replace(
        card, builder="PyTorch", inputs=inputs, outputs=outputs, batch=batch_size, clips=True, local_base=base_hash
    )
    # Decide again, because only this card has the shape of the output.
    card = with_arrival(file, card, stated=start, has_base=bool(base))
    inputs = tuple(_with_pixel_range(model_input, data, is_trained=card.has_fixed_inputs) for model_input in inputs)
    inputs = describe_input(inputs, input_range, "", columns, sample_rate)
    card = replace(card, inputs=inputs, has_strict_inputs=True)
    recipe = choose_recipe(card)
    built = BuiltModel(data=file, card=with_recipe(card, recipe))
    if recipe.rehearsal is Rehearsed.BLENDS:
        built = with_blends(built)
    for note in built.notes:
        warnings.warn(note, stacklevel=2)
    built.card.check_readable()
    return built.data, ModelCard.decode(built.card.encode())


def _with_pixel_range(model_input: Input, data: Dataset, *, is_trained: bool) -> Input:
    """Mark the range of pictures as unknown, unless the module is untrained and its examples are bytes or 0 to 1."""
    if model_input.pixel_rule is None:
        return model_input
    x = data.all_inputs[model_input.name]
    is_usual = x.dtype == np.uint8 or (x.min() >= 0 and x.max() <= 1 + _ROUNDING_ERROR)
    return model_input if is_usual and not is_trained else replace(model_input, pixels=UNKNOWN_PIXEL_RANGE)


def _default_name(module: Any) -> str:
    name = re.sub(r"[^a-z0-9_-]", "", type(module).__name__.lower())
    return name[: limits.MAX_ID_CHARACTERS] or "module"


def _read_tensors(module: Any, *, without: Collection[str]) -> tuple[dict[str, Array], dict[str, str]]:
    """Return copies of a module's tensors, and a map from each alias of a tied tensor to its first name."""
    arrays = {}
    aliases = {}
    first_names = dict[int, str]()
    for key, tensor in module.state_dict(keep_vars=True).items():
        if key in without:
            continue
        if first_names.setdefault(id(tensor), key) == key:
            # NumPy has no bfloat16.
            arrays[key] = (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy(force=True).copy("C")
        else:
            aliases[key] = first_names[id(tensor)]
    return arrays, aliases


def _warn_of_lost_buffers(module: Any, inputs: Sequence[Input], feeds: Mapping[str, Array]) -> None:
    """Run the module in training mode, and warn if that changes a buffer that is not aggregated."""
    buffers = module.state_dict().keys() & {key for key, buffer in module.named_buffers() if buffer.is_floating_point()}
    before = {key: module.get_buffer(key).clone() for key in buffers if not _RUNNING_STATISTIC_NAME_PATTERN.search(key)}
    with seeded(0), torch.no_grad():
        forward(module.train(), inputs, feeds)
    if changed := [key for key, buffer in before.items() if not torch.equal(module.get_buffer(key), buffer)]:
        warnings.warn(
            f"training changes {min(changed)}, but it is reset in every round. Only trainable parameters and running "
            "statistics are aggregated",
            stacklevel=2,
        )


def _find_inputs(module: Any, data: Dataset) -> tuple[tuple[Input, ...], dict[str, Array], Any]:
    """Return the inputs, a trial batch and its prediction. Integer data is tried as indices, and then as numbers."""
    parts = {name: part[np.arange(_TRIAL_BATCH_SIZE) % len(part)] for name, part in data.all_inputs.items()}
    if hasattr(module, "prepare_decoder_input_ids_from_labels") and "decoder_input_ids" not in parts:
        raise ConfigError(
            f"an encoder-decoder model needs the input decoder_input_ids, but the examples have {', '.join(parts)}. "
            "Add it, for example with DataCollatorForSeq2Seq(tokenizer, model)"
        )
    has_table = any(isinstance(submodule, nn.Embedding | nn.EmbeddingBag) for submodule in module.modules())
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
        return inputs, feeds, _check_prediction(module, raw)
    shapes = ", ".join(f"{name} of shape {part.shape}" for name, part in parts.items())
    raise ConfigError(
        f"the module fails on a batch with {shapes}: {type(failure).__name__}: {failure}. Pass examples in the layout "
        "that it takes, such as (n, channels, height, width), to fleetfed.from_torch()"
    ) from failure


def _check_prediction(module: Any, outputs: Any) -> Any:
    """Return the prediction among a trial batch's outputs. Warn if its loss would leave layers untrained."""
    main = main_tensor(outputs)
    if main is None or main.shape[:1] != (_TRIAL_BATCH_SIZE,):
        actual = f"a {type(outputs).__name__} without a tensor" if main is None else f"shape {tuple(main.shape)}"
        raise ConfigError(
            f"the module returns {actual} for a batch of {_TRIAL_BATCH_SIZE}, "
            "expected a tensor with a row for each example. "
            "Of several outputs, return the prediction first, or name it `logits`"
        )
    if main is not outputs and not hasattr(outputs, "logits") and custom_loss(module) is None:
        unused = trained = {key: parameter for key, parameter in module.named_parameters() if parameter.requires_grad}
        if main.requires_grad:
            gradients = torch.autograd.grad(main, list(trained.values()), torch.ones_like(main), allow_unused=True)
            unused = {key: gradient for key, gradient in zip(trained, gradients, strict=True) if gradient is None}
        if unused:
            warnings.warn(
                f"{min(unused)} is not trained, because the loss uses only the module's `logits` or first output. "
                "Return the prediction first, or give the module a method loss(outputs, targets)",
                stacklevel=2,
            )
    return main


def _is_causal(module: Any, inputs: Sequence[Input], feeds: Mapping[str, Array]) -> bool:
    """Return whether the first step's output is independent of later tokens, as a language model's is."""
    name = token_input(feeds)
    unmasked = {key: np.ones_like(feed) if key == MASK_INPUT_NAME else feed for key, feed in feeds.items()}
    changed = feeds[name].copy()
    changed[:, 1:] = changed[:, 1:] == 0
    with seeded(0), torch.no_grad():
        first = [main_tensor(forward(module, inputs, batch))[:, 0] for batch in (unmasked, unmasked | {name: changed})]
    return bool(torch.allclose(*first, atol=1e-5))


def _describe_output(
    module: Any, raw: Any, data: Dataset, inputs: Sequence[Input], feeds: Mapping[str, Array], task: Task | None
) -> Output:
    shape = tuple(raw.shape[1:]) or (1,)
    y = data.y
    custom = custom_loss(module)
    tokens = data.all_inputs[token_input(feeds)]
    predicts_next_token = False
    # The data was read without a card, so ignored labels and large token IDs were taken for regression targets.
    if data.all_targets.dtype.kind in "iu":
        y = data.all_targets.astype(np.int64)
    if feeds[token_input(feeds)].dtype == INT32 and len(shape) == 2 and tokens.shape[1:] == shape[:1]:
        if not y.size:
            y = tokens.astype(np.int64)
        predicts_next_token = (
            custom is None and bool(repeats_tokens(tokens, y).all()) and _is_causal(module, inputs, feeds)
        )
    if (
        len(shape) > 1
        and y.shape[1:] == shape[1:]
        and task in (None, Task.CLASSIFICATION)
        and _are_indices(y, shape[0])
    ):
        shape = (*shape[1:], shape[0])
    # A custom loss may compare the input with an output of any shape.
    if not y.size and custom is not None and len(inputs) == 1 and inputs[0].shape != shape:
        task = Task.CUSTOM
    task = task or _guess_task(shape, y, has_loss=custom is not None)
    autoencodes = task is Task.CUSTOM and not y.size
    if task is Task.CUSTOM and custom is None:
        raise ConfigError("the objective `custom` needs a module with an attribute `loss`")
    if task is Task.RECONSTRUCTION and [model_input.shape for model_input in inputs] != [shape]:
        raise ConfigError(
            f"the examples have no targets, and the output's shape {shape} is not the input's. Pass (x, y)"
        )
    classes = 0
    if task is Task.CLASSIFICATION:
        classes = max(shape[-1], 2)
    elif task is Task.MULTI_LABEL:
        classes = shape[-1]
    is_categorical = task is Task.CLASSIFICATION and shape[-1] > 1
    ignored = getattr(custom, "ignore_index", IGNORED_LABEL)
    ignores_labels = is_categorical and (len(shape) > 1 or ignored != IGNORED_LABEL)
    custom_target: tuple[int, ...] = ()
    if autoencodes:
        custom_target = inputs[0].shape
    elif task is Task.CUSTOM:
        custom_target = y.shape[1:]
    has_steps = custom is None and task is not Task.RECONSTRUCTION
    return Output(
        shape=shape,
        task=task,
        loss=_loss_name(custom, classes, is_categorical=is_categorical),
        custom_loss=custom is not None,
        classes=classes,
        probabilities=bool(classes) and _ends_in_probabilities(raw),
        ignore_class=ignored if ignores_labels else None,
        autoencodes=autoencodes,
        next_token=predicts_next_token,
        custom_target=custom_target,
        steps=shape[:-1] if has_steps else (),
    )


def _loss_name(custom: Any, classes: int, *, is_categorical: bool) -> str:
    if custom is not None:
        return getattr(custom, "__name__", type(custom).__name__)[:100]
    if is_categorical:
        return "cross_entropy"
    if classes:
        return "binary_cross_entropy"
    return "mse_loss"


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
    """Return whether labels are class indices. With a single score, only the labels 0 and 1 are."""
    return bool(y.size) and y.dtype.kind == "i" and (scores > 1 or bool(np.isin(y, (0, 1)).all()))


def _ends_in_probabilities(raw: Any) -> bool:
    step = raw.grad_fn
    while step is not None and _VIEW_OPERATION_PATTERN.search(step.name()):
        step = step.next_functions[0][0]
    return step is not None and step.name().startswith(("Softmax", "Sigmoid"))

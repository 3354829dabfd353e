"""Give a PyTorch module the signatures of a trainable .tflite, so that `Model` trains both in the same way.

The module is always local code. The model file is a ``.safetensors`` with its tensors, so nothing that arrives
over the network is unpickled or executed. Import this module only where PyTorch is needed.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import nn
from torch.nn import functional

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model import optimizers
from fleetfed.shared.model.arrays import Array, join
from fleetfed.shared.model.attachments import (
    DISTILLATION_TEMPERATURE,
    IS_REHEARSED_INPUT,
    LABEL_TEMPERATURE,
    MIN_COMPLEMENT_PROBABILITY,
    MIN_PROBABILITY,
    ORIGINAL_LOGITS_INPUT,
)
from fleetfed.shared.model.card import TRAINABLE_SIGNATURES, Input, ModelCard, Task, TensorKind
from fleetfed.shared.model.scoring.scores import counted_mask, score_examples
from fleetfed.shared.model.torch.outputs import main_tensor, select_example
from fleetfed.shared.model.torch.state import check_base, copy_module, load_state
from fleetfed.shared.system.plugins import load_function
from fleetfed.shared.wire.metric import Metric

_TORCH_LOCK: Final = threading.RLock()
"""PyTorch has one random generator and one thread pool in a process, so simulated devices take turns."""
_PROBABILITY_EPSILON: Final = 1e-7


def forward(module: Any, inputs: Sequence[Input], feeds: Mapping[str, Array]) -> Any:
    """Call a module on a batch. Several inputs are passed by name, and integers are passed as int64."""
    device = next(module.parameters()).device
    tensors = {model_input.name: torch.tensor(feeds[model_input.name], device=device) for model_input in inputs}
    tensors = {name: tensor if tensor.is_floating_point() else tensor.long() for name, tensor in tensors.items()}
    return module(**tensors) if len(tensors) > 1 else module(*tensors.values())


def custom_loss(module: Any) -> Any:
    """Return a module's own ``loss(outputs, targets)``; None if it has none."""
    loss = getattr(module, "loss", None)
    return loss if callable(loss) else None


def normalizations(module: Any) -> dict[str, Any]:
    """Return the layers that have running statistics, by the name of their mean in the ``state_dict``."""
    return {
        f"{name}.running_mean".lstrip("."): layer
        for name, layer in module.named_modules()
        if getattr(layer, "running_mean", None) is not None
    }


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Make the block's random numbers and convolutions reproducible, and restore the caller's state afterward."""
    # Each GPU has its own generator. Asking for them must not start CUDA.
    gpus = range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)
    with _TORCH_LOCK, torch.random.fork_rng(devices=gpus):
        for generator in (torch.default_generator, *(torch.cuda.default_generators[gpu] for gpu in gpus)):
            generator.manual_seed(seed)
        was_deterministic, torch.backends.cudnn.deterministic = torch.backends.cudnn.deterministic, True
        try:
            yield
        finally:
            torch.backends.cudnn.deterministic = was_deterministic


class TorchGraph:
    """A copy of a module with a file's weights. It has the methods of a TFLite interpreter that `Model` calls.

    Args:
        module: The ``torch.nn.Module``, which is not changed.
        file, card: The model, as `fleetfed.from_torch` makes it.

    Raises:
        ConfigError: The module does not match the model.
    """

    def __init__(self, module: Any, file: bytes, card: ModelCard) -> None:
        if not card.inputs:
            raise ConfigError(f"model {card.name} is not for a PyTorch module. Create it with fleetfed.from_torch()")
        base = check_base(module, card)
        self._card, self._module = card, copy_module(module, base)
        load_state(self._module, file, base)
        if card.output.custom_loss != (custom_loss(module) is not None):
            raise ConfigError(
                f"model {card.name} was built with the loss {card.output.loss}, but the module has "
                f"{'no' if card.output.custom_loss else 'an'} attribute `loss`. Use the same module everywhere"
            )
        state = self._module.state_dict(keep_vars=True)
        parameters = dict(self._module.named_parameters())
        kinds = card.kinds or [TensorKind.TRAINED] * len(card.tensors)
        self._trained = [index for index, kind in enumerate(kinds) if kind is TensorKind.TRAINED]
        for index, slot in enumerate(card.tensors):
            tensor = (parameters if index in self._trained else state).get(slot.name)
            if tensor is None or tensor.numel() != slot.size or tensor.dtype != torch.float32:
                raise ConfigError(f"the PyTorch module has no float32 tensor {slot.name} of shape {slot.shape}")
        self._tensors = [state[slot.name] for slot in card.tensors]
        # The card decides what is frozen, because the file cannot store a change to any other tensor.
        self._module.requires_grad_(False)
        for index in self._trained:
            self._tensors[index].requires_grad_()
        norms = normalizations(self._module)
        names = {slot.name for slot in card.tensors}
        self._norms = list(norms.values())
        self._frozen_norms = [layer for name, layer in norms.items() if name not in names]
        for norm in self._norms:
            norm.momentum = 1 - optimizers.MOVING_STATISTIC_MOMENTUM
        self._anchor: dict[int, Any] = {}
        self._slots: dict[str, Any] = {}
        self._mode: tuple[bool, bool] | None = None

    def get_signature_list(self) -> dict[str, dict[str, list[str]]]:
        """Return the signatures, listing only the inputs that `Model` must look up: the optimizer's constants."""
        input_names: dict[str, list[str]] = {name: [] for name in TRAINABLE_SIGNATURES}
        for rule in (optimizers.Sgd(), optimizers.Adam()):
            input_names[optimizers.training_signature(rule)] = list(optimizers.step_constants(rule, 0))
        return {name: {"inputs": inputs} for name, inputs in input_names.items()}

    def get_signature_runner(self, name: str) -> Callable[..., dict[str, Any]]:
        """Return a signature's function, which takes and returns arrays by name."""
        method = self._train if name.startswith("train_") else getattr(self, f"_{name}")

        def run(**feeds: Array) -> dict[str, Any]:
            with seeded(int(feeds["step"].item()) if name.startswith("train_") else 0), torch.no_grad():
                results = method(feeds)
            return {
                key: result.cpu().numpy().copy() if torch.is_tensor(result) else result
                for key, result in results.items()
            }

        return run

    def _in_mode(self, *, training: bool, live: bool = False) -> Any:
        """Return the module in this mode. Setting it in every step would take a tenth of a GPU's step."""
        if self._mode != (training, live):
            self._mode = training, live
            self._module.train(training)
            for norm in self._frozen_norms if live else self._norms:
                norm.eval()
        return self._module

    def _infer(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        return {"scores": self._to_card_shape(forward(self._in_mode(training=False), self._card.inputs, feeds))}

    def _evaluate(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        feeds = self._without_padding(feeds)
        inputs = self._card.inputs
        raw = forward(self._in_mode(training=False), inputs, feeds)
        loss = float(self._loss(raw, feeds)) * len(feeds["w"])
        if self._card.metric is Metric.LOSS:
            return {"loss": loss, "score": loss}
        x = (
            join({model_input.name: feeds[model_input.name] for model_input in inputs})
            if len(inputs) > 1
            else feeds[inputs[0].name]
        )
        outputs = self._to_card_shape(raw).cpu().numpy()
        scores = score_examples(self._card, outputs, x, feeds.get("y", x))
        if self._card.output.ignore_class is None:
            # Scores for each pixel or token would take much memory.
            with_scores = {"scores": outputs} if self._card.classes and outputs.ndim == 2 else {}
            return {"loss": loss, "score": scores.sum(), **with_scores}
        steps = counted_mask(self._card, self._card.output, x, feeds["y"]).reshape(len(x), -1).sum(axis=1)
        return {"loss": loss, "score": len(x) * (scores @ steps) / max(steps.sum(), 1), "count": steps.sum()}

    def _train(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        """Take one step by the rule in `optimizers`."""
        batch = self._without_padding(feeds)
        # PyTorch rejects the batch statistics of a single example, which the last batch of an epoch may be.
        live = feeds["live"].item() and len(batch["w"]) > 1
        self._in_mode(training=True, live=bool(live))
        with torch.enable_grad():
            raw = forward(self._module, self._card.inputs, batch)
            if IS_REHEARSED_INPUT in batch:
                is_local = 1 - batch[IS_REHEARSED_INPUT]
                local_loss = self._loss(raw, batch | {"w": batch["w"] * is_local})
                has_offsets = batch[ORIGINAL_LOGITS_INPUT][is_local > 0].any()
                objective = self._softened_loss(raw, batch) if has_offsets else local_loss
                objective = objective + self._rehearsal_loss(raw, batch)
                # The reported loss covers only the device's own examples.
                loss = local_loss / float(is_local.mean())
            else:
                loss = objective = self._loss(raw, batch)
            weights = [self._tensors[index] for index in self._trained]
            gradients = torch.autograd.grad(objective, weights, allow_unused=True)
        constants = {name: value.item() for name, value in feeds.items() if name not in batch}
        pairs = zip(self._trained, gradients, strict=True)
        used = {index: gradient for index, gradient in pairs if gradient is not None}
        # A GPU takes longer to start an operation than to run it. Elsewhere, single tensors need less memory.
        for indices in [list(used)] if objective.is_cuda and used else [[index] for index in used]:
            self._descend(indices, [used[index].to_dense() for index in indices], constants)
        return {"loss": loss.detach()}

    def _descend(self, indices: list[int], gradients: list[Any], constants: Mapping[str, float]) -> None:
        weights = [self._tensors[index] for index in indices]
        if constants["mu"]:
            self._anchor |= {index: self._tensors[index].clone() for index in indices if index not in self._anchor}
            distances = torch._foreach_sub(weights, [self._anchor[index] for index in indices])
            gradients = torch._foreach_add(gradients, distances, alpha=constants["mu"])
        if constants["clip"] < torch.finfo(torch.float32).max:
            gradients = [gradient / (gradient.norm() / constants["clip"]).clamp(min=1) for gradient in gradients]
        first = [self._slot("f", index) for index in indices]
        torch._foreach_mul_(first, constants["keep"])
        torch._foreach_add_(first, gradients, alpha=constants["take"])
        if constants["decay"]:
            torch._foreach_mul_(weights, 1 - constants["decay"])
        moves = [(move, -constants[name]) for move, name in ((first, "rate"), (gradients, "fresh")) if constants[name]]
        if "keep2" not in constants:
            for move, factor in moves:
                torch._foreach_add_(weights, move, alpha=factor)
            return
        second = [self._slot("s", index) for index in indices]
        torch._foreach_mul_(second, constants["keep2"])
        torch._foreach_addcmul_(second, gradients, gradients, value=constants["take2"])
        roots = torch._foreach_add(second, constants["floor2"])
        torch._foreach_sqrt_(roots)
        torch._foreach_add_(roots, constants["floor"])
        for move, factor in moves:
            torch._foreach_addcdiv_(weights, move, roots, value=factor)

    def _slot(self, letter: str, index: int) -> Any:
        if (name := f"{letter}{index:03}") not in self._slots:
            self._slots[name] = torch.zeros_like(self._tensors[index])
        return self._slots[name]

    def _get_weights(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        return {f"w{index:03}": tensor.detach() for index, tensor in enumerate(self._tensors)}

    def _set_weights(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        for name, tensor in self._get_weights({}).items():
            tensor.copy_(torch.tensor(feeds[name]).reshape(tensor.shape))
        self._anchor = {}
        self._slots = {}
        return {}

    def _get_slots(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        return {f"{letter}{index:03}": self._slot(letter, index) for letter in "fs" for index in self._trained}

    def _set_slots(self, feeds: Mapping[str, Array]) -> dict[str, Any]:
        for name, values in feeds.items():
            slot = self._slot(name[0], int(name[1:]))
            slot.copy_(torch.tensor(values).reshape(slot.shape))
        return {}

    def _without_padding(self, feeds: Mapping[str, Array]) -> dict[str, Array]:
        """Return the real examples of a batch. Padding has the weight 0, and would distort batch statistics."""
        inputs = (model_input.name for model_input in self._card.inputs)
        names = (*inputs, "y", "w", "w_y", ORIGINAL_LOGITS_INPUT, IS_REHEARSED_INPUT)
        rows = slice(None) if feeds["w"].all() else feeds["w"] > 0
        return {name: feeds[name][rows] for name in names if name in feeds}

    def _to_card_shape(self, raw: Any) -> Any:
        """Return a module's prediction in the card's shape. PyTorch has the classes of a segmentation on axis 1."""
        output = self._card.output
        raw = main_tensor(raw).float()
        if (
            output.task is Task.CLASSIFICATION
            and raw.ndim > 2
            and not output.next_token
            and raw.shape[1:] == (output.shape[-1], *output.shape[:-1])
        ):
            raw = raw.movedim(1, -1)
        return raw.reshape(-1, *output.shape)

    def _logits(self, raw: Any) -> Any:
        output = self._card.output
        scores = self._to_card_shape(raw)
        if not output.probabilities:
            return scores
        logits = scores.clamp(min=MIN_PROBABILITY).log()
        return logits - (1 - scores).clamp(min=MIN_COMPLEMENT_PROBABILITY).log() if output.is_binary else logits

    def _softened_loss(self, raw: Any, feeds: Mapping[str, Array]) -> Any:
        """Return the own examples' part of a batch's loss, as `autodiff.objective.softened_losses` has it."""
        logits = self._logits(raw)
        arrays = feeds[ORIGINAL_LOGITS_INPUT], feeds["y"], feeds["w"] * (1 - feeds[IS_REHEARSED_INPUT])
        offsets, y, w = (torch.tensor(array, device=logits.device) for array in arrays)
        softened = logits / LABEL_TEMPERATURE + offsets
        if self._card.output.is_binary:
            losses = functional.binary_cross_entropy_with_logits(softened[:, 0], y.float(), reduction="none")
        else:
            losses = functional.cross_entropy(softened, y.long(), reduction="none")
        return (losses * w).mean() * LABEL_TEMPERATURE

    def _rehearsal_loss(self, raw: Any, feeds: Mapping[str, Array]) -> Any:
        """Return the rehearsed examples' part of a batch's loss, as `autodiff.objective.rehearsal_losses` has it."""
        output = self._card.output
        softened = self._logits(raw) / DISTILLATION_TEMPERATURE
        original = torch.tensor(feeds[ORIGINAL_LOGITS_INPUT], device=softened.device) / DISTILLATION_TEMPERATURE
        if output.is_binary:
            losses = (functional.softplus(softened) - softened * original.sigmoid()).mean(-1)
        else:
            losses = -(softened.log_softmax(-1) * original.softmax(-1)).sum(-1)
        if "w_y" in feeds:
            losses = losses * torch.tensor(feeds["w_y"], device=softened.device)
        w = torch.tensor(feeds["w"] * feeds[IS_REHEARSED_INPUT], device=softened.device)
        return (losses.reshape(len(w), -1).mean(1) * w).mean() * DISTILLATION_TEMPERATURE**2

    def _loss(self, raw: Any, feeds: Mapping[str, Array]) -> Any:
        """Return a batch's loss: the weighted sum over its examples, divided by their number."""
        output = self._card.output
        main = main_tensor(raw)
        y, w = (
            torch.tensor(array, device=main.device)
            for array in (feeds.get("y", feeds[self._card.inputs[0].name]), feeds["w"])
        )
        y = y.long() if output.task is Task.CLASSIFICATION and output.shape[-1] > 1 else y.float()
        if output.custom_loss:
            y = y.reshape(main.shape) if y.is_floating_point() and output.task is not Task.CUSTOM else y
            if (w == w[0]).all():
                return self._module.loss(raw, y).mean() * w[0]
            example_losses = [
                self._module.loss(select_example(raw, index, len(w)), y[index : index + 1]).mean()
                for index in range(len(w))
            ]
            return (torch.stack(example_losses) * w).mean()
        scores = self._to_card_shape(raw)
        if not y.is_floating_point():
            logits = scores.clamp(min=_PROBABILITY_EPSILON).log() if output.probabilities else scores
            losses = functional.cross_entropy(logits.flatten(0, -2), y.flatten(), reduction="none").reshape(y.shape)
            if output.ignore_class is not None:
                # Rescale, so that the mean below covers only the labels that are not ignored, as in PyTorch.
                losses = losses * (y.numel() / (y != output.ignore_class).sum().clamp(min=1))
        elif output.classes:
            logits = scores.logit(_PROBABILITY_EPSILON) if output.probabilities else scores
            losses = functional.binary_cross_entropy_with_logits(
                logits, y.reshape(scores.shape), reduction="none"
            ).mean(-1)
        else:
            losses = (scores - y.reshape(scores.shape)).square().mean(-1)
        if "w_y" in feeds:
            losses = losses * torch.tensor(feeds["w_y"], device=main.device)
        return (losses.reshape(len(w), -1).mean(1) * w).mean()


def load_module(reference: str, threads: int) -> Any:
    """Return what the local class or function ``module:name`` returns, and set this process's number of threads.

    Raises:
        ConfigError: The class or function cannot be imported, fails, or does not return a ``torch.nn.Module``.
    """
    factory = load_function(reference)
    torch.set_num_threads(threads)
    try:
        module = factory()
    # The factory is the user's code, and may raise anything.
    except Exception as error:
        raise ConfigError(f"torch_module {reference} failed: {type(error).__name__}: {error}") from error
    if not isinstance(module, nn.Module):
        raise ConfigError(f"torch_module {reference}: expected a torch.nn.Module, got {type(module).__name__}")
    return module

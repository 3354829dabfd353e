"""Train, evaluate and infer with a FleetFed .tflite, on whichever TFLite runtime is installed.

`ai_edge_litert` is used if it is installed, else `tflite_runtime`; importing this module imports neither.
TensorFlow is never needed.

Example::

    model = Model(Path("digits.tflite"), card)
    loss = model.train_epoch(x, y, optimizer=Adam(), order=rng.permutation(len(x)))
    flat = model.get_weights()
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError, LocalProtocolError
from fleetfed.shared.model import optimizers
from fleetfed.shared.model.arrays import join, part_of
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT, ORIGINAL_LOGITS_INPUT
from fleetfed.shared.model.card import FEATURES_NAME, ModelCard, TensorKind
from fleetfed.shared.model.optimizers import Adam, Optimizer, RmsProp, Sgd
from fleetfed.shared.model.runtime.feeds import check_examples, check_targets, has_features, input_feeds, loss_feeds
from fleetfed.shared.model.runtime.forward import ConstantForward
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.scoring.detection_scores import BoxCounts, count_boxes, f1_score
from fleetfed.shared.model.scoring.scores import score_examples
from fleetfed.shared.model.table import check_flat, split_weights
from fleetfed.shared.model.tensors import map_file

Floats = NDArray[np.float32]
Array = NDArray[Any]

PROTECTED_OUTPUT_PREFIX: Final = "fleetfed_protected_"
"""Begins the name of an output that is no result, and only keeps the runtime from overwriting a tensor."""
_MIN_SAMPLE_WEIGHT: Final = np.float32(1e-20)
"""Replaces a sample weight of 0, since 0 marks padding. The example then still counts in batch statistics, as in
Keras."""


class Evaluation(NamedTuple):
    """Sums over the examples, which `total` adds to other evaluations.

    Attributes:
        loss_sum: the sum of the examples' losses.
        score_sum: the sum of the examples' metrics (see `Metric`).
        examples: number of examples.
        steps: mean number of unmasked steps (such as tokens) per example; 1 for a model without masking.
        boxes: an object detector's counts for each picture. ``score_sum`` is then the overall F1 times ``examples``.
    """

    loss_sum: float
    score_sum: float
    examples: int
    steps: float = 1.0
    boxes: tuple[BoxCounts, ...] = ()

    @classmethod
    def total(cls, evaluations: Iterable[Evaluation]) -> Evaluation:
        """Add evaluations, so that every step that is not masked counts the same in the metric."""
        parts = list(evaluations)
        examples = sum(part.examples for part in parts)
        steps = sum(part.steps * part.examples for part in parts) / max(examples, 1)
        score = sum(part.score_sum * part.steps for part in parts) / steps if steps else 0.0
        boxes = tuple(picture for part in parts for picture in part.boxes)
        if boxes:
            score = f1_score(boxes) * examples
        return cls(sum(part.loss_sum for part in parts), score, examples, steps, boxes)


class Model:
    """One model file in one interpreter: weights, anchor and the optimizer's slots live in it.

    The *anchor* is the set of weights toward which `Optimizer.proximal` pulls. The weights and the anchor start from
    the file's weights, and `set_weights` replaces both. The class is not thread-safe.

    Until a step changes the weights, forward passes get them as constants where that is faster; see `ConstantForward`.

    Examples ``x`` are an array of shape (n, *shape) for a model with one input, float32 or int32 as the card specifies.
    For several inputs they are a structured array of shape (n,) with a field per input.

    Targets ``y`` have the shape (n, *target_shape). They are class indices for classification, and otherwise float32.
    For a reconstruction, ``y`` has the shape (n, 0), because the target is the input. For several outputs, ``y`` is a
    structured array with a field per output.
    To rehearse in training, ``y`` is structured and also has the fields `ORIGINAL_LOGITS_INPUT` and
    `IS_REHEARSED_INPUT`.

    If the card has `Features`, ``x`` may instead be a structured array with the inputs in `Features.inputs`, followed
    by the field `FEATURES_NAME`, which holds the result of `features`. The frozen base then does not run.

    Sample weights ``w`` are float32 of shape (n,) or [n, *steps] (see `Output`), or a structured array of these with a
    field for some of the outputs. As in Keras, a batch's loss is the weighted sum divided by the number of examples.

    Attributes:
        steps: training steps since the last `set_weights`, or the count given to `set_slots` plus those since.

    Args:
        source: path of the .tflite (mapped, not read), or its bytes.
        card: the file's card.
        num_threads: the runtime's thread count. More than one rarely helps models of this size.
        delegate: whether the runtime may use XNNPACK, which is faster but needs more memory.
        constants: whether forward passes may use constants. Without them, they run the file's own graphs.
        module: the PyTorch module that runs a file without a graph (see `torch.graph`); None for none.

    Raises:
        ConfigError: no runtime is installed, or the file does not match the card.
    """

    def __init__(
        self,
        source: Path | bytes,
        card: ModelCard,
        *,
        num_threads: int = 1,
        delegate: bool = True,
        constants: bool = True,
        module: Any = None,
    ) -> None:
        if num_threads < 1:
            raise ConfigError(f"num_threads must be at least 1, not {num_threads}")
        self.card = card
        self._table = card.table
        file = map_file(source) if isinstance(source, Path) else source
        card.check_file(file)
        arguments: dict[str, Any] = (
            {"model_path": str(source)} if isinstance(source, Path) else {"model_content": source}
        )
        self._interpreter: Any = None if card.signatures else _open_torch_graph(module, source, card)
        try:
            if card.signatures:
                # Keep the file's order of operators. Clustering would gather all patches before it multiplies any.
                arguments["experimental_disable_delegate_clustering"] = True
                self._interpreter = make_interpreter(num_threads=num_threads, delegate=delegate, **arguments)
            self._signatures: dict[str, Any] = self._interpreter.get_signature_list()
        # Both runtimes raise bare ValueError or RuntimeError for a file that they cannot load.
        except (ValueError, RuntimeError) as error:
            raise ConfigError(f"model {card.name}: the TFLite runtime cannot load the file: {error}") from error
        missing = set(card.signatures) - set(self._signatures)
        if missing:
            raise ConfigError(f"model {card.name}: the file is missing the signatures {sorted(missing)}")
        self.steps = 0
        self._runners: dict[str, Any] = {}
        self._unsent_weights: Floats | None = None
        self._forward: ConstantForward | None = None
        if constants and delegate and card.signatures and card.features is None:
            self._forward = ConstantForward(file, card, threads=num_threads)

    def train_epoch(
        self, x: Array, y: Array, *, optimizer: Optimizer, order: NDArray[np.integer[Any]], w: Array | None = None
    ) -> float:
        """Take one training step per batch.

        Args:
            x: examples, see `Model`.
            y: their targets.
            optimizer: rule and settings. Do not change the rule between two `set_weights`, because rules share the
                slots.
            order: indices into ``x`` in the order of training, usually a permutation; may leave some out. The last
                batch may be short: it is padded with examples of weight 0, which change nothing.
            w: sample weights, see `Model`; None for equal weights.

        Returns:
            Mean loss over ``order``. Each example's loss is taken before its step. It is not finite if training
            diverged.

        Raises:
            ConfigError: shapes, dtypes or labels do not fit the card; nothing was trained then.
        """
        check_targets(self.card, x, y)
        if order.ndim != 1 or not len(order) or not np.issubdtype(order.dtype, np.integer):
            raise ConfigError("`order` must be a non-empty vector of integer indices")
        if order.min() < 0 or order.max() >= len(x):
            raise ConfigError(f"`order` must contain only indices from 0 to {len(x) - 1}")
        total = 0.0
        for batch in self._batches(x, y, w, order, self.card.batch, pad=True):
            total += self._step(batch.feeds, optimizer) * batch.examples
        return total / len(order)

    def evaluate(self, x: Array, y: Array, *, chunk: int = 0, w: Array | None = None) -> Evaluation:
        """Score every example.

        Args:
            x: examples, see `Model`.
            y: their targets.
            chunk: examples at a time, which bounds the memory. 0 selects the training batch size.
            w: sample weights, see `Model`. As in Keras, they apply to the loss, but not to accuracy or error.

        Raises:
            ConfigError: shapes, dtypes or labels do not fit the card.
        """
        return self._evaluate(x, y, chunk, w)[0]

    def evaluate_and_infer(self, x: Array, y: Array, *, w: Array | None = None) -> tuple[Evaluation, Array]:
        """Return the results of `evaluate` and `infer`, from one pass if the file's evaluation also has the scores."""
        evaluation, scores = self._evaluate(x, y, 0, w)
        return evaluation, np.concatenate(scores) if scores else self.infer(x)

    def _evaluate(self, x: Array, y: Array, chunk: int, w: Array | None) -> tuple[Evaluation, list[Array]]:
        check_targets(self.card, x, y)
        parts, scores = [], []
        # With padding, the runtime does not have to reallocate its memory.
        for batch in self._batches(x, y, w, np.arange(len(x)), chunk or self.card.batch, pad=not self.card.batchwise):
            result = self._run("evaluate", **batch.feeds)
            if "scores" in result:
                scores.append(result["scores"][: batch.examples])
            steps = float(result.get("count", batch.examples)) / batch.examples
            boxes = self._count_boxes(batch)
            parts.append(Evaluation(float(result["loss"]), float(result["score"]), batch.examples, steps, boxes))
        total = Evaluation.total(parts)
        if self.card.has_error_in_percent and len(x):
            # The file's own score mixes the channels' units. Recompute it in percent of the ranges in the card.
            errors = score_examples(self.card, self.infer(x, chunk=chunk), x, y)
            total = total._replace(score_sum=float(errors.sum()))
        return total, scores

    def infer(self, x: Array, *, chunk: int = 0) -> Array:
        """Return the model's output for every example: probabilities if the card specifies them.

        Args:
            x: examples, see `Model`.
            chunk: examples at a time. 0 selects the training batch size.

        Returns:
            float32 [n, *shape]; for several outputs, a structured array of shape (n,) with a field per output.

        Raises:
            ConfigError: the shape or dtype does not fit the card.
        """
        check_examples(self.card, x)
        outputs = {output.name: np.empty((len(x), *output.shape), dtype=np.float32) for output in self.card.outputs}
        size = chunk or self.card.batch
        signature = "head" if has_features(self.card, x) else "infer"
        for start in range(0, len(x), size):
            result = self._run(signature, **input_feeds(self.card, x[start : start + size]))
            for name, values in outputs.items():
                values[start : start + size] = result[name if len(outputs) > 1 else "scores"]
        return join(outputs) if len(outputs) > 1 else outputs[self.card.output.name]

    def features(self, x: Array) -> Floats:
        """Run the frozen base of a model whose card has `Features`.

        It takes one example at a time. That needs little memory, and makes each result independent of the batch.

        Args:
            x: examples, see `Model`.

        Returns:
            float32 [n, size].

        Raises:
            ConfigError: the shape or dtype does not fit the card.
        """
        check_examples(self.card, x)
        feeds = (input_feeds(self.card, x[index : index + 1]) for index in range(len(x)))
        return np.concatenate([self._run("base", **feed)[FEATURES_NAME] for feed in feeds])

    def after_base(self, x: Array) -> Array:
        """Return the examples with their `features` (see `Model`), or unchanged if the model has no frozen base."""
        if self.card.features is None or has_features(self.card, x):
            return x
        return join({name: part_of(x, name) for name in self.card.features.inputs} | {FEATURES_NAME: self.features(x)})

    def gradients(self, x: Array, y: Array, w: Array, *, optimizer: Optimizer | None = None) -> tuple[float, Floats]:
        """Return the loss and gradient of one training batch. This keeps the weights, but resets anchor and slots.

        After one step of plain SGD with learning rate 1, the optimizer's slots are the gradients, so no separate
        signature is needed.

        Args:
            x: examples [batch], see `Model`.
            y: their targets.
            w: sample weights, see `Model`. Here an example whose weights are all 0 is padding.
            optimizer: supplies `live_statistics` and `noise`, or None for the defaults.

        Returns:
            The loss, and its gradient as a flat vector, which is 0 for weights that gradients do not train.

        Raises:
            ConfigError: shapes, dtypes or labels do not fit the card.
        """
        check_targets(self.card, x, y)
        if not len(x) == len(w) == self.card.batch:
            raise ConfigError(f"gradients() needs exactly {self.card.batch} examples, each with a weight")
        settings = optimizer or Sgd()
        rule = Sgd(lr=1.0, live_statistics=settings.live_statistics, noise=settings.noise + self.steps)
        saved_weights = self.get_weights()
        self.steps = 0
        loss = self._step(loss_feeds(self.card, self.after_base(x), y, w), rule)
        gradient = self.get_slots(rule)
        self.set_weights(saved_weights)
        return loss, gradient

    def get_weights(self) -> Floats:
        """Return the current weights as a flat float32 vector in table order."""
        flat = np.empty(self._table.parameters, dtype=np.float32)
        self._read("get_weights", {f"w{i:03}": flat[part] for i, part in enumerate(self._table.splits())})
        return flat

    def set_weights(self, flat: Floats) -> None:
        """Load new weights. They also become the anchor, and the optimizer's state is reset.

        Args:
            flat: float32 [parameters] in table order.

        Raises:
            ConfigError: ``flat`` has another shape or dtype.
        """
        check_flat(flat, self._table)
        self.steps = 0
        if self._forward and self._forward.gains:
            # Forward passes do not need the variables, which take four times the memory of the weights.
            self._unsent_weights = flat.copy()
            self._forward.use(self._unsent_weights)
        else:
            self._send_weights(np.ascontiguousarray(flat))

    def get_slots(self, optimizer: Optimizer) -> Floats:
        """Return the optimizer's state, to restore it later.

        Returns:
            float32 [parameters] for SGD, [2 * parameters] for Adam; 0 for weights that gradients do not train.
        """
        flat = np.zeros(self._table.parameters * _slot_count(optimizer), dtype=np.float32)
        self._read("get_slots", self._slot_parts(flat))
        return flat

    def set_slots(self, optimizer: Optimizer, flat: Floats, steps: int) -> None:
        """Restore an optimizer's state. The weights and the anchor do not change.

        Args:
            optimizer: the optimizer that the state belongs to.
            flat: what `get_slots` returned.
            steps: the number of training steps that led to this state.

        Raises:
            ConfigError: ``flat`` has another shape or dtype.
        """
        if flat.shape != (self._table.parameters * _slot_count(optimizer),) or flat.dtype != np.float32:
            raise ConfigError(f"the optimizer state ({flat.dtype} of shape {flat.shape}) does not match the model")
        values = self._slot_parts(flat)
        for name in self._input_names("set_slots") - values.keys():
            # SGD does not use the second slots.
            values[name] = values["f" + name[1:]]
        self._run("set_slots", **values)
        self.steps = steps

    def close(self) -> None:
        """Free the memory. The model cannot be used afterward.

        Training and evaluation each keep their own working memory once used. A device that is short of memory closes
        the model between them and opens it again.
        """
        self._runners.clear()
        self._interpreter = self._forward = self._unsent_weights = None

    def __enter__(self) -> Model:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _count_boxes(self, batch: _Batch) -> tuple[BoxCounts, ...]:
        if self.card.objects is None:
            return ()
        targets = part_of(batch.y, self.card.output.name)
        return tuple(count_boxes(self.infer(batch.x, chunk=1), targets, self.card.objects))

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """Raise `ConfigError` if the file's update rule lacks a constant that this optimizer needs."""
        if isinstance(optimizer, RmsProp) and "floor2" not in self._input_names(
            optimizers.training_signature(optimizer)
        ):
            raise ConfigError(
                f"model {self.card.name} cannot train with RMSprop, because its file is from {self.card.builder}. "
                "Build it again, or choose another optimizer"
            )

    def _runner(self, signature: str) -> Any:
        if self._interpreter is None:
            raise LocalProtocolError(f"model {self.card.name} is closed")
        if signature not in self._runners:
            self._runners[signature] = self._interpreter.get_signature_runner(signature)
            _omit_protected_outputs(self._runners[signature])
        return self._runners[signature]

    def _run(self, signature: str, **inputs: Array) -> dict[str, Any]:
        # LiteRT's aarch64 wheels (1.4 to 2.4) overwrite the heap when an input has no axis. Other wheels do not, so
        # without this assertion only a 64-bit ARM device would reveal a scalar input.
        assert all(value.ndim for value in inputs.values()), f"{signature} was given a scalar"
        runner = self._forward.runner(signature) if self._forward else None
        if runner is None:
            if self._unsent_weights is not None:
                self._send_weights(self._unsent_weights)
            runner = self._runner(signature)
        result: dict[str, Any] = runner(**inputs)
        return result

    def _send_weights(self, flat: Floats) -> None:
        self._unsent_weights = None
        self._run("set_weights", **{f"w{i:03}": part for i, part in enumerate(split_weights(flat, self._table))})

    def _input_names(self, signature: str) -> set[str]:
        """Return the names of a signature's inputs."""
        return set(self._signatures[signature]["inputs"])

    def _step(self, feeds: dict[str, Any], optimizer: Optimizer) -> float:
        """Take one training step; return its loss."""
        name = optimizers.training_signature(optimizer)
        constants = optimizers.step_constants(optimizer, self.steps)
        names = self._input_names(name)
        self.check_optimizer(optimizer)
        if IS_REHEARSED_INPUT in names and IS_REHEARSED_INPUT not in feeds:
            logits = np.zeros((self.card.batch, *self.card.output.rehearsed_shape), np.float32)
            feeds = feeds | {ORIGINAL_LOGITS_INPUT: logits, IS_REHEARSED_INPUT: np.zeros(self.card.batch, np.float32)}
        vectors = {key: value.reshape(1) for key, value in constants.items() if key in names}
        if self._forward:
            self._forward.pause()
        loss = self._run(name, **feeds, **vectors)["loss"]
        self.steps += 1
        return float(loss.item())

    def _read(self, signature: str, parts: dict[str, Floats]) -> None:
        """Copy some of a signature's outputs into arrays of their size."""
        result = self._run(signature)
        for name, part in parts.items():
            part[...] = result.pop(name).reshape(part.shape)

    def _slot_parts(self, flat: Floats) -> dict[str, Floats]:
        """Return each slot's values in an optimizer's state, by the name that the file gives it."""
        size = self._table.parameters
        parts = {}
        for letter, start in zip("fs", range(0, len(flat), size), strict=False):
            for i, (slot, part) in enumerate(zip(self._table.tensors, self._table.splits(), strict=True)):
                if not self.card.kinds or self.card.kinds[i] is TensorKind.TRAINED:
                    parts[f"{letter}{i:03}"] = flat[start : start + size][part].reshape(slot.shape)
        return parts

    def _batches(
        self, x: Array, y: Array, w: Array | None, order: NDArray[np.integer[Any]], size: int, *, pad: bool
    ) -> Iterator[_Batch]:
        for start in range(0, len(order), size):
            indices = order[start : start + size]
            count = len(indices)
            is_whole = count == len(x) and np.array_equal(indices, np.arange(count))
            examples = self.after_base(x if is_whole else x[indices])
            if pad and count < size:
                indices = np.resize(indices, size)
                examples = examples[np.arange(size) % count]
            feeds = loss_feeds(self.card, examples, y[indices], None if w is None else w[indices])
            feeds["w"] = np.maximum(feeds["w"], _MIN_SAMPLE_WEIGHT)
            feeds["w"][count:] = 0.0
            yield _Batch(feeds, count, examples[:count], y[indices[:count]])


class _Batch(NamedTuple):
    feeds: dict[str, Array]
    examples: int
    x: Array
    y: Array


def _omit_protected_outputs(runner: Any) -> None:
    """Keep a signature's runner from copying the protected outputs, which can take megabytes.

    The runtimes have no public way to omit an output. A runner whose internals differ is left alone, and copies them.
    """
    outputs = getattr(runner, "_outputs", None)
    if isinstance(outputs, ItemsView) and all(isinstance(name, str) for name, _ in outputs):
        runner._outputs = {name: end for name, end in outputs if not name.startswith(PROTECTED_OUTPUT_PREFIX)}.items()


def _open_torch_graph(module: Any, source: Path | bytes, card: ModelCard) -> Any:
    if module is None:
        raise ConfigError(
            f"model {card.name} has only weights. Set `torch_module` to run it in PyTorch, or use a custom trainer and "
            "evaluator. See docs/how-to/pytorch.md"
        )
    from fleetfed.shared.model.torch.graph import TorchGraph

    return TorchGraph(module, source.read_bytes() if isinstance(source, Path) else source, card)


def _slot_count(optimizer: Optimizer) -> int:
    return 1 if isinstance(optimizer, Sgd) else 2


__all__ = ["Adam", "Evaluation", "Model", "Optimizer", "Sgd"]

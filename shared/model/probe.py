"""Run every signature of a model file on random inputs, to detect files that crash the TFLite runtime.

A model file is a program, and the runtime does not check all of it. Call `probe` only in a process that is allowed to
crash.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.model.optimizers import Adam, Sgd
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import original_of
from fleetfed.shared.model.runtime.forward import FORWARD_SIGNATURES
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.tensors import map_file
from fleetfed.shared.system import memory, progress


def probe(file: Path, card: ModelCard) -> None:
    """Run each signature once, and the original of an imported model. The results are not checked.

    Raises:
        ConfigError: the runtime reports an error, or the file does not match the card.
    """
    x = random_examples(card, card.batch)
    targets = {}
    for output in card.outputs:
        shape = output.target_shape or ()
        targets[output.name] = np.zeros((card.batch, *shape), np.int32)
    y = join(targets)
    order = np.arange(card.batch)
    calls = {
        "infer": lambda model: model.infer(x),
        "evaluate": lambda model: model.evaluate(x, y),
        "get_weights or set_weights": lambda model: model.set_weights(model.get_weights()),
        "get_slots or set_slots": lambda model: model.set_slots(Sgd(), model.get_slots(Sgd()), 0),
        "train_sgd": lambda model: model.train_epoch(x, y, optimizer=Sgd(), order=order),
        "train_adam": lambda model: model.train_epoch(x, y, optimizer=Adam(), order=order),
    }
    if card.features:
        calls["base or head"] = lambda model: model.infer(model.after_base(x))
    names = INFERENCE_SIGNATURES if card.signatures == INFERENCE_SIGNATURES else tuple(calls)
    # Applications run the file's own graphs, and so does a model in training.
    runs = [(name, False) for name in names] + [(name, True) for name in names if name in FORWARD_SIGNATURES]
    for name, constants in runs:
        # Use a new interpreter for each call, because one keeps the memory of every graph that it has run.
        with Model(file, card, constants=constants) as model:
            try:
                calls[name](model)
            except (ValueError, RuntimeError, KeyError) as error:
                raise ConfigError(f"model {card.name}: the TFLite runtime cannot run {name}: {error}") from error
        memory.trim(card.parameters)
        progress.advance()
    if card.runs_written_back:
        try:
            OrdinaryModel(original_of(map_file(file), card), card).infer(x[:1])
        except (ValueError, RuntimeError) as error:
            raise ConfigError(f"model {card.name}: the TFLite runtime cannot run its original: {error}") from error


def random_examples(card: ModelCard, count: int) -> NDArray[Any]:
    """Return ``count`` random examples within the range of the model's inputs, as `Model` takes them."""
    rng = np.random.default_rng(0)
    parts = {}
    for model_input in card.inputs:
        low, high = model_input.range or (0.0, 1.0)
        parts[model_input.name] = rng.uniform(low, high, (count, *model_input.shape)).astype(model_input.dtype)
    return join(parts) if len(parts) > 1 else next(iter(parts.values()))


if __name__ == "__main__":
    try:
        probe(Path(sys.argv[1]), ModelCard.decode(Path(sys.argv[2]).read_bytes()))
    except ConfigError as problem:
        sys.exit(str(problem))

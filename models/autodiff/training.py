"""One training step: batch statistics, and the update rule of `fleetfed.shared.model.optimizers`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial
from typing import Any, Final

from fleetfed.models.autodiff import functions as f
from fleetfed.models.autodiff.graph import Graph
from fleetfed.models.autodiff.program import Variables, Weight
from fleetfed.models.autodiff.tensor import Tensor, elementwise, record, spread, total, unary, untaped, watch
from fleetfed.shared.model.card import TensorKind
from fleetfed.shared.model.optimizers import ADAM_CONSTANTS, COMMON_CONSTANTS, MOMENTUM
from fleetfed.shared.model.write_back import EPSILON

SGD: Final = "train_sgd"
ADAM: Final = "train_adam"


class TrainingVariables(Variables):
    """The weights in a training step. Each is updated as soon as its gradient is complete.

    The graph gets the updates of both optimizers. Each signature then takes its own, and shares the rest.

    Args:
        graph, weights: as for `Variables`.
        sample_weights: each example's weight, shape (n,).
        clip: whether gradients can be clipped.

    Attributes:
        effects: the assignments of each signature.
        real_share: 1 / k for each of the batch's k real examples, and 0 for its padding, shape (n,).
    """

    def __init__(self, graph: Graph, weights: Mapping[str, Weight], sample_weights: Tensor, *, clip: bool) -> None:
        super().__init__(graph, weights)
        names = [*COMMON_CONSTANTS, *ADAM_CONSTANTS]
        if clip:
            names.append("clip")
        if any(each.kind is not TensorKind.TRAINED for each in weights.values()):
            names.append("live")
        self._numbers = {name: Tensor.of(graph, graph.input(name, (1,))) for name in names}
        self._kept = 1.0 - self._numbers["decay"]
        self._shares: dict[int, Tensor] = {}
        is_real = f.step(sample_weights)
        self.real_share = is_real / f.maximum(total(is_real, [0]), 1.0)
        self.effects: dict[str, list[Any]] = {SGD: [], ADAM: []}

    def read(self, name: str) -> Tensor:
        """Return a weight that learns."""
        weight = super().read(name)
        watch(weight, partial(self._update, name))
        return weight

    def normalize(self, layer: str, x: Tensor) -> Tensor:
        """Normalize by the batch's statistics if ``live`` is 1, and else by the moving ones."""
        gamma = self.read(f"{layer}/gamma")
        beta = self.read(f"{layer}/beta")
        rows = x.reshape(-1, x.shape[-1])
        shares = self._live_shares(rows.shape[0])
        with untaped(self.graph):
            centered = rows - self._statistic(f"{layer}/moving_mean", rows * shares)
            scale = f.rsqrt(self._statistic(f"{layer}/moving_variance", f.square(centered) * shares) + EPSILON)
            y = centered * (gamma * scale) + beta

        # Composed of primitives, this gradient would keep three more tensors of the size of x.
        @cache
        def of_beta(flow: Tensor) -> Tensor:
            return total(flow, [0])

        @cache
        def of_gamma(flow: Tensor) -> Tensor:
            return total(flow * centered, [0]) * scale

        def of_rows(flow: Tensor) -> Tensor:
            through_statistics = (centered * (of_gamma(flow) * scale) + of_beta(flow)) * shares
            return (flow - through_statistics) * (gamma * scale)

        return record(y, (rows, of_rows), (gamma, of_gamma), (beta, of_beta)).reshape(*x.shape)

    def _live_shares(self, rows: int) -> Tensor:
        """Return each row's weight in a batch statistic, shape (rows, 1). It is 0 for padding, and if ``live`` is 0."""
        if rows not in self._shares:
            pixels = rows // self.graph.examples
            shares = self.real_share.reshape(-1, 1) * self._numbers["live"] * (1 / pixels)
            self._shares[rows] = spread(shares, (self.graph.examples, pixels)).reshape(rows, 1)
        return self._shares[rows]

    def _statistic(self, name: str, weighted_rows: Tensor) -> Tensor:
        """Return the batch's statistic or the moving one, and move the latter toward it."""
        old = self.load("w", name)
        used = old * (1.0 - self._numbers["live"]) + total(weighted_rows, [0]).reshape(-1)
        # With `live` at 0, the statistic must stay the same in every bit.
        self._assign("w", name, old + (used - old) * (1 - MOMENTUM), SGD, ADAM)
        return used

    def _update(self, name: str, gradient: Tensor) -> None:
        numbers = self._numbers
        weight = self.load("w", name)
        g = (weight - self.load("a", name)) * numbers["mu"] + gradient
        if "clip" in numbers:
            squares = total((g * g).reshape(-1), [0])
            g = g * elementwise(
                "MINIMUM", numbers["clip"] * unary("RSQRT", squares + 1e-30), Tensor.of(self.graph, 1.0)
            )
        first = self.load("f", name) * numbers["keep"] + g * numbers["take"]
        self._assign("f", name, first, SGD, ADAM)
        move = first * numbers["rate"] + g * numbers["fresh"]
        kept = weight * self._kept
        self._assign("w", name, kept - move, SGD)
        second = self.load("s", name) * numbers["keep2"] + g * g * numbers["take2"]
        self._assign("s", name, second, ADAM)
        self._assign("w", name, kept - move / (unary("SQRT", second) + numbers["floor"]), ADAM)

    def _assign(self, letter: str, name: str, values: Tensor, *signatures: str) -> None:
        shaped = values.reshape(*self._weights[name].values.shape)
        operator = self.graph.assign(self.variable(letter, name), shaped.value)
        for signature in signatures:
            self.effects[signature].append(operator)

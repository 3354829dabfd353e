"""Run the forward signatures of a trainable file with constant weights, where that is faster; see `constant_graph`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.constant_graph import ConstantGraph
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.table import split_weights

FORWARD_SIGNATURES: Final = ("infer", "evaluate")
_MAX_CACHED_GRAPHS: Final = 8
_graphs: Final[dict[tuple[bytes, str], ConstantGraph | None]] = {}
"""By the hash of the file's graph, and the signature. A round opens the same graph many times."""


class ConstantForward:
    """The forward passes of one `Model`, at first with the file's weights.

    Constants round differently from variables. So the choice depends only on whether a step was taken since the weights
    were set, and a simulated device that reuses a model gets exactly a real one's results.

    Args:
        file, card: a file that has passed `ModelCard.check_file`.
        threads: the runtime's thread count.
    """

    def __init__(self, file: bytes | memoryview, card: ModelCard, *, threads: int) -> None:
        self._file = file
        self._card = card
        self._threads = threads
        self._weights: dict[int, Array] | None = {}
        self._runners: dict[str, Any] = {}

    @property
    def gains(self) -> bool:
        """Whether any signature has a `runner`. Raises `ValueError` if the file is corrupt."""
        return any(map(self._graph, FORWARD_SIGNATURES))

    def use(self, flat: Array) -> None:
        """Use other weights, which the caller must not change."""
        parts = split_weights(flat, self._card.table)
        self._weights = {slot.offset: part for slot, part in zip(self._card.tensors, parts, strict=True)}
        self._runners = {}

    def pause(self) -> None:
        """Free the memory, and have no runners until `use`. Call this before a training step."""
        self._weights, self._runners = None, {}

    def runner(self, signature: str) -> Any:
        """Return the function that runs a signature, or None if the file's own must. Raises as `open_runner`."""
        if self._weights is None or signature not in FORWARD_SIGNATURES:
            return None
        if signature not in self._runners:
            graph = self._graph(signature)
            self._runners[signature] = graph and open_runner(graph, self._file, self._weights, threads=self._threads)
        return self._runners[signature]

    def _graph(self, signature: str) -> ConstantGraph | None:
        key = self._card.graph, signature
        try:
            return _graphs[key]
        except KeyError:
            graph = ConstantGraph.find(self._file, signature)
        if len(_graphs) >= _MAX_CACHED_GRAPHS:
            _graphs.clear()
        _graphs[key] = graph
        return graph


def open_runner(
    graph: ConstantGraph, file: bytes | memoryview, weights: Mapping[int, Array] | None = None, *, threads: int
) -> Any:
    """Return the function that runs a graph's signature, with the weights of `ConstantGraph.write`.

    Raises:
        ValueError, RuntimeError: the runtime rejects the graph.
    """
    content = graph.write(file, weights)
    interpreter = make_interpreter(
        model_content=content, num_threads=threads, experimental_disable_delegate_clustering=True
    )
    # tflite-runtime starts XNNPACK only here.
    interpreter.allocate_tensors()
    return interpreter.get_signature_runner()

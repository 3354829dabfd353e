"""Gradients (and a few forward replacements) of TensorFlow operations, using only TFLite builtins.

TensorFlow's own gradients use operations that the TFLite converter rejects, or that a runtime gets wrong, so a traced
model is walked backwards with the rules of this table.

Add a rule in four steps:

1. `UnsupportedOperationError` names the operation, such as ``Cube``. Choose the file by its kind.
2. Write a function that takes the `Node` and the gradient of each output (None where none came back), and returns one
   `Gradient` per input. The inputs are ``node[0]``, ``node[1]`` and so on, and the output is ``node.output``. Read an
   option with ``node.attribute("axis")``, and a build-time constant with ``node.constant(1)``. If a gradient is
   expensive, return a function, which is called only if the gradient is needed::

       @backward("Cube")
       def cube_gradient(node: Node, grad: Tensor) -> Tensor:
           return grad * 3.0 * node[0] * node[0]

   For cases that the rule does not cover, use ``raise node.rejection("cubes of integers")``. An operation that has no
   TFLite builtin also needs a replacement: ``@forward("Cube")``, which returns the outputs. It is often shorter to
   express the operation with other operations, which provides both rules; see `composed`.
3. Add a case to that file's tests, in ``tests/models/builder/rules``: it compares the rule with TensorFlow's own
   gradient in milliseconds. The tests fail for a rule without a case.
4. Run ``make test-models``, which converts every case and checks it on LiteRT and on tflite-runtime. The runtimes have
   bugs that only a converted file shows; `arithmetic` describes the worst.
"""

from __future__ import annotations

from fleetfed.models.builder.rules import (
    augmentation,
    calls,
    composed,
    convolutions,
    elementwise,
    indexing,
    pooling,
    products,
    random,
    reductions,
    resizing,
    shapes,
)
from fleetfed.models.builder.rules.table import BACKWARD_RULES, FORWARD_RULES

__all__ = [
    "BACKWARD_RULES",
    "FORWARD_RULES",
    "augmentation",
    "calls",
    "composed",
    "convolutions",
    "elementwise",
    "indexing",
    "pooling",
    "products",
    "random",
    "reductions",
    "resizing",
    "shapes",
]

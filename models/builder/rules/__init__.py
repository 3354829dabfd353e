"""Gradients (and a few forward replacements) of TensorFlow operations, using only TFLite builtins.

TensorFlow's own gradients use operations that the TFLite converter rejects, or that a runtime gets wrong, so a traced
model is walked backwards with the rules of this table.

Add a rule in four steps:

1. `UnsupportedOperationError` names the operation, such as ``Cube``. Choose the file by its kind.
2. Write a function that takes the `Node` and the gradient of each output (None where none came back), and returns one
   `Gradient` per input. Inputs are ``node[0]``, ``node[1]``, the output is ``node.output``; options come from
   ``node.attribute("axis")``, inputs that must be known when the model is built from ``node.constant(1)``. Return a
   function where making a gradient costs something: it is called only if the gradient is wanted::

       @backward("Cube")
       def cube_gradient(node: Node, grad: Tensor) -> Tensor:
           return grad * 3.0 * node[0] * node[0]

   For what the rule does not cover: ``raise node.rejection("cubes of integers")``. An operation that has no TFLite
   builtin also needs a replacement: ``@forward("Cube")``, which returns the outputs. Often it is shortest to write the
   operation as others, and to get both for nothing, see `composed`.
3. Add a case to that file's tests, in ``tests/models/builder/rules``: it compares the rule with TensorFlow's own
   gradient in milliseconds. A rule without a case fails there.
4. Run ``make test-models``: runtimes have faults that only a converted file shows (`arithmetic` names the worst), so it
   converts every case and checks it on LiteRT and on tflite-runtime.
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

"""Build a trainable .tflite from a Keras model. TensorFlow is imported only inside this package's functions.

How a model becomes a file, in this order:

1. `source` loads it; `interface` says what it takes, `objective` what it learns.
2. `programs` traces what it does when it trains, infers and is judged (`trace`), and says all that cannot be built.
   `layout` makes the weight table.
3. `signatures` replays the traces with variables of its own, backwards too (`replay`, `rules`, `recurrent`, `noise`).
4. `convert` runs the TFLite converter and finds each weight in the file; `flatfile` and `encoding` rework the file.
5. `verify` compares the file with Keras. A conversion that merely succeeds proves nothing.

Example::

    from fleetfed.models.builder import build_to_directory

    paths = build_to_directory("fleetfed.models.zoo.models:digits", Path("runs/models"), batch=16)
"""

from __future__ import annotations

from fleetfed.models.builder.build import (
    BuiltModel,
    BuiltPaths,
    build,
    build_from_source,
    build_to_directory,
)
from fleetfed.models.builder.check import Findings, check, diagnose
from fleetfed.models.builder.problems import CannotBuildError, Problem

__all__ = [
    "BuiltModel",
    "BuiltPaths",
    "CannotBuildError",
    "Findings",
    "Problem",
    "build",
    "build_from_source",
    "build_to_directory",
    "check",
    "diagnose",
]

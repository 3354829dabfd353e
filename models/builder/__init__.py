"""Build a trainable .tflite from a Keras model. TensorFlow is imported only inside this package's functions.

The build has these stages:

1. `source` loads the model. `interface` determines its inputs, and `objective` its loss and metric.
2. `programs` traces training, inference and evaluation (`trace`), and reports everything that cannot be built. `layout`
   creates the weight table, and `base` finds the frozen first layers whose outputs devices cache.
3. `signatures` replays the traces forward and backward with new variables (`replay`, `rules`, `recurrent`, `noise`).
4. `convert` runs the TFLite converter, `flatfile` and `encoding` rework the file, and `sentinels` finds the weights.
5. `verify` compares the file with Keras, because a successful conversion may still be wrong.
   The `cache` keeps a verified file by its `fingerprint`, so that a later build skips stages 3 to 5.
6. `fleetfed.models.assembly` completes the card and writes the weights, as for every other builder.

Example::

    from fleetfed.models.builder import build_to_directory

    paths = build_to_directory("fleetfed.models.zoo.models:digits", Path("runs/models"), batch_size=16)
"""

from __future__ import annotations

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.models.builder.build import (
    BuiltPaths,
    build,
    build_from_source,
    build_to_directory,
)
from fleetfed.models.builder.check import Findings, check, diagnose, findings_of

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
    "findings_of",
]

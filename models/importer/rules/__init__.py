"""One rule for each TFLite operator: its forward computation, written with the primitives of `autodiff`.

A rule takes the `Call` and the operator's inputs. A tensor of shape S in the original file has the shape (n, *S) here,
for n examples, or (1, *S) if it is the same for all examples. Every tensor is float32, even indices and booleans. A
rule's result may have any shape of the right size. A rule raises `ValueError` for a variant that it does not cover.
"""

from fleetfed.models.importer.rules import arithmetic, layers, recurrent, shapes, spectra  # noqa: F401
from fleetfed.models.importer.rules.table import OPERATOR_RULES, Call

__all__ = ["OPERATOR_RULES", "Call"]

"""A program for installed copies of FleetFed, which says whether XNNPACK works there."""

from typing import Final

DESCRIBE_RUNTIME: Final = (
    "from fleetfed.shared.model.runtime.installed import describe_runtime; print(describe_runtime())"
)

"""An export is rounded so that a small patch leads to it from the one before."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.small_models import small_model

from fleetfed.models.export.rounding import round_to_patch
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.patch.delta import apply_patch


def test_the_error_of_rounding_does_not_grow_from_export_to_export() -> None:
    held, card = small_model(width=200)
    table, rng = card.table, np.random.default_rng(0)
    wanted = bytearray(held)
    for _ in range(10):
        write_weights(
            wanted, table, read_weights(wanted, table) + rng.normal(0, 0.01, card.parameters).astype(np.float32)
        )
        result = round_to_patch(held, bytes(wanted), table)
        assert apply_patch(held, table, result.patch) == result.file
        assert len(result.patch) < len(held) / 3
        held = bytes(result.file)
        assert (read_weights(held, table) - read_weights(wanted, table)).std() < 0.0005


def test_a_file_that_differs_in_more_than_its_weights_is_not_an_earlier_export() -> None:
    wanted, card = small_model()
    for previous in (wanted[:-1], wanted[:-1] + b"\x01"):
        with pytest.raises(ConfigError, match="not an earlier export"):
            round_to_patch(previous, wanted, card.table)

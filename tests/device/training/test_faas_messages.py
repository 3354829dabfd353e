"""The secret and the random generator that a device shares with its function."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.device.training.faas_messages import check_secret, pack_rng, unpack_rng
from fleetfed.shared.errors import ConfigError


def test_white_space_around_a_secret_is_removed() -> None:
    assert check_secret(f" {'s' * 16}\n", where="file") == "s" * 16


@pytest.mark.parametrize("secret", ["s" * 15 + "\n", "s" * 16 + "\r\nHost: a", "é" * 16], ids=ascii)
def test_invalid_secret_is_rejected_without_appearing_in_the_error(secret: str) -> None:
    with pytest.raises(ConfigError, match="file: the secret must be") as caught:
        check_secret(secret, where="file")
    assert secret[:15] not in str(caught.value)


def test_an_unpacked_generator_draws_the_same_numbers() -> None:
    rng = np.random.default_rng(5)
    assert unpack_rng(pack_rng(rng)).permutation(100).tolist() == rng.permutation(100).tolist()


def test_all_zero_rng_state_still_produces_nonzero_values() -> None:
    assert unpack_rng(bytes(32)).bit_generator.random_raw(10).any()

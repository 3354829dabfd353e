"""A model computes in another dtype and then gets its own policy back."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.replayed_models import MARKS, L, keras, model_of

from fleetfed.models.builder.precision import computing_in

pytestmark = MARKS


@pytest.mark.parametrize(("policy", "dtype"), [("mixed_float16", "float32"), ("float32", "float64")])
def test_computations_change_their_dtype_and_weights_keep_theirs(policy: str, dtype: str) -> None:
    dense = L.Dense(2, dtype=policy)
    model = keras.Sequential([L.Input((3,)), keras.Sequential([dense])])
    with computing_in(model, dtype):
        assert model(np.ones((1, 3), np.float32)).dtype == dtype
        assert dense.kernel.value.dtype == "float32"
    assert dense.dtype_policy.name == policy


def test_the_policy_is_restored_after_an_error() -> None:
    model = model_of((3,), L.Dense(2, dtype="mixed_float16"))
    with pytest.raises(KeyError), computing_in(model, "float32"):
        raise KeyError
    assert model.layers[-1].compute_dtype == "float16"

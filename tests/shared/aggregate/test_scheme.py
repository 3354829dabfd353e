"""The arithmetic that a plan fixes, and the plans that fix none."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.aggregate.scheme import derive_scheme
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Mode, Plan, Quorum
from tests.shared.aggregate.plans import PROJECTION, SIZES, SUBSPACE, plan


def test_the_scheme_is_over_what_travels() -> None:
    made = plan(projection=PROJECTION)
    raw = codec.encode(made)
    scheme = derive_scheme(codec.decode(Plan, raw, limit=len(raw)), SIZES)
    assert scheme.ring.layout.dimension == scheme.grid.dimension == 26
    delta = np.arange(57.0)
    assert np.array_equal(scheme.project(delta), SUBSPACE.project(delta))
    assert np.array_equal(scheme.lift(np.arange(26.0)), SUBSPACE.lift(np.arange(26.0)))
    assert derive_scheme(plan(), SIZES).project(delta) is delta


def test_error_feedback_does_not_go_with_it() -> None:
    made = plan(projection=PROJECTION)
    feedback = replace(made, quantization=replace(made.quantization, error_feedback=True))
    with pytest.raises(RemoteProtocolError, match="error feedback"):
        derive_scheme(feedback, SIZES)


QUANTIZATION = plan().quantization


@pytest.mark.parametrize(
    ("changes", "detail"),
    [
        ({"dimension": 58}, "58 values"),
        ({"quantization": replace(QUANTIZATION, clips=(1.0,))}, "1 clipping thresholds, but the model has"),
        ({"quantization": replace(QUANTIZATION, statistics=(3,))}, "statistics"),
        ({"quantization": replace(QUANTIZATION, statistics=(0, 1, 2))}, "statistics"),
        ({"mode": Mode.SECURE}, "secure mode must use masking"),
        ({"evaluation": True, "projection": PROJECTION}, "an evaluation cannot be combined"),
        ({"quorum": Quorum(cohort_cap=100_000)}, "exceeds the ring's capacity"),
    ],
)
def test_a_plan_that_contradicts_itself_or_the_model_has_no_scheme(changes: dict[str, Any], detail: str) -> None:
    with pytest.raises(RemoteProtocolError, match=detail) as caught:
        derive_scheme(plan(**changes), SIZES)
    assert caught.value.reason is RejectReason.WRONG_SHAPE


def test_an_evaluation_sends_one_value_per_tensor() -> None:
    assert derive_scheme(plan(evaluation=True), SIZES).grid.dimension == len(SIZES)

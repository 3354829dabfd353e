"""The arithmetic that a plan fixes, and the plans that fix none."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.round_scheme import derive_ring, derive_scheme
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.messages import EvaluatePurpose, Mode, Plan, Quorum
from tests.shared.aggregate.plans import SIZES, plan

SKETCH = (3, 5, 10)


def test_scheme_with_sketch_uses_the_sketched_dimension() -> None:
    raw = codec.encode(plan(sketch=SKETCH))
    scheme = derive_scheme(codec.decode(Plan, raw, limit=len(raw)), SIZES)
    assert scheme.ring.layout.dimension == scheme.grid.dimension == 18
    delta = np.arange(57.0)
    assert np.array_equal(scheme.lift(scheme.sketch(delta).astype(np.float64))[12:17], delta[12:17])
    assert derive_scheme(plan(), SIZES).sketch(delta) is delta


@pytest.mark.long
def test_a_sketch_keeps_each_tensors_rms_and_its_lift_is_unbiased() -> None:
    delta = np.random.default_rng(1).normal(1, 1, 57)
    schemes = [derive_scheme(plan(sketch=SKETCH, model_sha256=seed.to_bytes(32)), SIZES) for seed in range(1000)]
    sent = np.array([scheme.sketch(delta) for scheme in schemes])
    assert np.mean(sent[:, 8:] ** 2) == pytest.approx(np.mean(delta[17:] ** 2), rel=0.05)
    lifted = [scheme.lift(values) for scheme, values in zip(schemes, sent, strict=True)]
    assert np.mean(lifted, axis=0) == pytest.approx(delta, abs=0.3)


QUANTIZATION = plan().train.quantization


@pytest.mark.parametrize(
    ("changes", "detail"),
    [
        ({"dimension": 58}, "58 values"),
        ({"quantization": replace(QUANTIZATION, clips=(1.0,))}, "1 clipping thresholds, but the model has"),
        ({"quantization": replace(QUANTIZATION, statistics=(3,))}, "statistics"),
        ({"quantization": replace(QUANTIZATION, statistics=(0, 1, 2))}, "statistics"),
        ({"mode": Mode.SECURE}, "secure mode must use masking"),
        ({"sketch": (3, 5)}, "sketches for 2 tensors"),
        ({"sketch": (3, 6, 10)}, "between 1 and 5 slots"),
        ({"quorum": Quorum(cohort_cap=100_000)}, "exceeds the ring's capacity"),
    ],
)
def test_derive_scheme_rejects_plan_inconsistent_with_itself_or_the_model(changes: dict[str, Any], detail: str) -> None:
    with pytest.raises(RemoteProtocolError, match=detail) as caught:
        derive_scheme(plan(**changes), SIZES)
    assert caught.value.reason is RejectReason.WRONG_SHAPE


@pytest.mark.parametrize("purpose", [EvaluatePurpose(model_version=1, model_sha256=bytes(32)), StatisticsQuery()])
def test_a_round_without_training_has_only_meta_words(purpose: EvaluatePurpose | StatisticsQuery) -> None:
    ring = derive_ring(plan(purpose=purpose), SIZES)
    assert (ring.layout.dimension, ring.layout.n_words) == (0, ring.meta.words)
    assert ring.capacity >= limits.MAX_COHORT_DEVICES

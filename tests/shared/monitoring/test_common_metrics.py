"""The metrics that all roles report."""

from __future__ import annotations

from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.failures import COUNTED_MODES, Failure
from fleetfed.shared.monitoring.samples import Samples


def test_trust_status_is_exported_as_expiry_and_stale_metrics() -> None:
    samples = Samples(MetricSource.GATEWAY)
    common_metrics.add_trust(
        samples,
        {
            "expiries": {"root": 2000},
            "versions": {"root": 3},
            "policy": 1,
            "expires": 2000,
            "stale": True,
            "warnings": [],
        },
    )
    assert samples.value("fleetfed_trust_expiry_timestamp_seconds", "root") == 2
    assert samples.value("fleetfed_trust_stale") == 1


def test_rejections_are_summed_by_failure_mode_and_unknown_reasons_share_one_label() -> None:
    samples = Samples(MetricSource.GATEWAY)
    modes = common_metrics.add_rejections(samples, {"late": 1, "expired": 2, "made_up": 4, "invented": 8})
    assert modes == {Failure.DROPOUT: 3, Failure.NONE: 12}
    assert samples.value("fleetfed_rejected_total", "other", "none") == 12


def test_a_failure_mode_that_never_happened_is_reported_as_zero() -> None:
    samples = Samples(MetricSource.GATEWAY)
    common_metrics.add_failures(samples, {Failure.DROPOUT: 3})
    found = {mode: samples.value("fleetfed_failures_total", mode) for mode in COUNTED_MODES}
    assert found == dict.fromkeys(COUNTED_MODES, 0) | {Failure.DROPOUT: 3}

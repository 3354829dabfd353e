"""The price and the gain of a round."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.config import CostConfig
from fleetfed.cloud_coordinator.coordinator.observers.costs import gain, price_costs
from fleetfed.shared.wire.metric import Metric
from fleetfed.shared.wire.update import Usage

HOUR = 3_600_000


def test_energy_and_money_are_computed_from_usage_and_prices() -> None:
    sums = Usage(10**9, 2 * 10**9, 500 * HOUR, 4 * HOUR)._asdict()
    sums |= {"updates": 1, "unmeasured": 0, "server_processor": 100 * HOUR, "gain": None}
    row = price_costs(sums, CostConfig(per_gigabyte=1000, per_kwh=100, per_device_hour=10, per_server_hour=0.01))
    assert (row.watt_hours, row.money) == (2000, 3241)
    assert price_costs(sums, CostConfig()).money is None


def test_gain_compares_only_the_same_metric_on_the_same_data() -> None:
    assert gain({"error": 3, "holdout_error": 1}, {"error": 2, "holdout_error": 5}, Metric.ERROR) == 1
    assert gain({"holdout_accuracy": 0.5}, {"accuracy": 0.9}, Metric.ACCURACY) is None
    assert gain({"loss": 4, "f1": 0.75}, {"loss": 1, "f1": 0.5}, Metric.F1) == -0.25

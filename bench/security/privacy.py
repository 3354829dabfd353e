"""What differential privacy costs in accuracy, and how fast noise is sampled.

This simulates the digits model on MNIST, averaged to 8 x 8 pixels: 2,000 devices with 30 examples each, about 200 per
round. The clip is the median norm of a delta without DP. The seed does not determine the noise, so results vary.
All rows use plain FedAvg.

The devices are at four sites. If they add the noise, it is calibrated for 30 of the about 50 devices in a site's sum.

    python -m bench.security.privacy mnist.npz
"""

from __future__ import annotations

import timeit
from functools import partial
from statistics import fmean, median
from typing import Any, Final

import numpy as np

from bench.support import mnist
from fleetfed import partition, simulate
from fleetfed.cloud_coordinator.coordinator.privacy import planner
from fleetfed.cloud_coordinator.coordinator.settings.privacy import (
    CoordinatorNoise,
    DeviceNoise,
    GatewayNoise,
    PrivacyConfig,
)
from fleetfed.sdk.data.sources import by_device
from fleetfed.shared import config
from fleetfed.shared.privacy.noise import discrete_gaussian, skellam

DEVICES: Final = 2000
COHORT: Final = 200
ROUNDS: Final = 60
SITES: Final = 4
HONEST: Final = 30
SETTINGS: Final[dict[str, Any]] = {
    "learning_rate": 0.3,
    "weight_cap": 1,
    "fraction": COHORT / DEVICES,
    "minimum_cohort": HONEST,
    "holdout": 0,
    "workers": 1,
    "progress": False,
}
PRIVACY: Final[dict[str, Any]] = {"delta": 1e-6, "participations": 11}
KINDS: dict[str, type[PrivacyConfig]] = {
    "coordinator": CoordinatorNoise,
    "gateways": GatewayNoise,
    "devices": DeviceNoise,
}
MECHANISMS: Final[dict[str, dict[str, Any]]] = {
    "coordinator": {},
    "gateways": {"sums": SITES},
    "devices": {"honest": HONEST},
}


def time_samplers() -> None:
    print(f"{'2^20 samples':<18}{'sigma':>8}{'table ms':>10}{'ms':>8}")
    for sample in (discrete_gaussian, skellam):
        for sigma in (3.0, 8.0, 64.0, 1000.0, 8000.0, 30_000.0):
            table = timeit.timeit(partial(sample, 1, sigma, bytes(32)), number=1)
            seconds = median(timeit.repeat(partial(sample, 1 << 20, sigma, bytes(32)), number=1))
            print(f"{sample.__name__:<18}{sigma:8g}{1000 * table:10.0f}{1000 * seconds:8.0f}", flush=True)


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--epsilons", nargs="+", type=float, default=[8, 4])
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    time_samplers()
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))
    devices = partition(training.x, training.y, devices=DEVICES, by="iid", seed=options.seed)
    labels = {name: {"site": str(number % SITES)} for number, name in enumerate(by_device(devices))}
    train = partial(
        simulate,
        "digits",
        devices,
        ROUNDS,
        device_labels=labels,
        validation=(test.x, test.y),
        server="fedavg",
        seed=options.seed,
        **SETTINGS,
    )
    norms = list[float]()

    def mean_and_norms(updates: dict[str, tuple[int, Any]]) -> Any:
        deltas = [delta for _, delta in updates.values()]
        norms.extend(np.linalg.norm(deltas, axis=1))
        return np.mean(deltas, axis=0)

    # With fewer bits, rounding noise would inflate the norms.
    run = train(combine=mean_and_norms, clips={"bits": 8})
    baseline, clip = run.history[-1]["accuracy"], float(median(norms))
    fleet = planner.PlannedFleet(
        devices=DEVICES,
        cohort=COHORT,
        rounds=ROUNDS,
        parameters=run.card.parameters,
        tensors=len(run.card.tensors),
        sites=SITES,
    )
    print(f"\nwithout DP: accuracy {baseline:.1%}, median norm {clip:.3f}")
    print(f"{'noise by':<12}{'epsilon':>8}{'devices':>9}{'noise/signal':>14}{'accuracy':>10}{'points lost':>13}")
    for epsilon in options.epsilons:
        for name, table in MECHANISMS.items():
            privacy = PRIVACY | table | {"mechanism": name, "epsilon": epsilon, "clip": clip}
            history = train(privacy=privacy).history
            assert len(history) == ROUNDS
            ratio = planner.plan(config.build(KINDS[name], privacy, where=name), fleet)["noise_to_signal_run"]
            cohort, accuracy = fmean(row["contributors"] for row in history), history[-1]["accuracy"]
            lost = 100 * (baseline - accuracy)
            print(f"{name:<12}{epsilon:8g}{cohort:9.0f}{ratio:14.3f}{accuracy:10.1%}{lost:13.1f}", flush=True)


if __name__ == "__main__":
    main()

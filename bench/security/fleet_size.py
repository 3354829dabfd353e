"""What accuracy a privacy budget leaves to fleets of different sizes, and how well a small simulation forecasts it.

This simulates the digits model on MNIST, averaged to 8 x 8 pixels. Each device has 30 examples and takes part in all 30
rounds. The gateway adds noise for epsilon 8. A forecast simulates only 50 devices, and scales the noise down so that
each weight gets as much as in the larger fleet. The seed does not determine the noise, so results vary.

    python -m bench.security.fleet_size mnist.npz --devices 50 200
"""

from __future__ import annotations

from typing import Any, Final

from bench.support import mnist
from fleetfed import partition, simulate
from fleetfed.cloud_coordinator.coordinator.privacy import planner
from fleetfed.cloud_coordinator.coordinator.settings.privacy import GatewayNoise

ROUNDS: Final = 30
EXAMPLES: Final = 30
STAND_INS: Final = 50
CLIP: Final = 0.5
PARAMETERS: Final = 6_090


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--devices", nargs="+", type=int, default=[50, 200])
    options = parser.parse_args()
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))

    def accuracy(count: int, **noise: float) -> float:
        size = count * EXAMPLES
        privacy = {"mechanism": "gateways", "participations": ROUNDS, "clip": CLIP, **noise}
        settings: dict[str, Any] = {"privacy": privacy} if noise else {}
        run = simulate(
            "digits",
            partition(training.x[:size], training.y[:size], devices=count, by="iid", seed=1),
            ROUNDS,
            validation=(test.x[:2000], test.y[:2000]),
            holdout=0,
            weight_cap=1,
            learning_rate=0.1,
            epochs=3,
            workers=1,
            progress=False,
            **settings,
        )
        return float(run.history[-1]["accuracy"])

    print(f"{STAND_INS} devices without DP: {accuracy(STAND_INS):.1%}")
    print(f"{'devices':>8}{'noise/signal':>14}{'accuracy':>10}{'forecast':>10}", flush=True)
    for count in options.devices:
        fleet = planner.PlannedFleet(devices=count, cohort=count, rounds=ROUNDS, parameters=PARAMETERS)
        plan = planner.plan(GatewayNoise(epsilon=8, participations=ROUNDS, clip=CLIP), fleet)
        forecast = accuracy(STAND_INS, noise_multiplier=plan["noise_multiplier"] * STAND_INS / count, epsilon=1000)
        ratio = plan["noise_to_signal_run"]
        print(f"{count:8}{ratio:14.2f}{accuracy(count, epsilon=8):10.1%}{forecast:10.1%}", flush=True)


if __name__ == "__main__":
    main()

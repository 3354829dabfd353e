"""`fleetfed privacy`: plan a differential privacy budget, and explain the current guarantees."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import ask, control_options
from fleetfed.shared.control.commands import GetStatus
from fleetfed.shared.control.replies import Empty
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.wire.privacy import Mechanism

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.coordinator.privacy.planner import BudgetRow, Prediction
    from fleetfed.cloud_coordinator.coordinator.training.noise import NoiseTolerance

_LEADING_FIELDS = ("mechanism", "epsilon", "delta", "noise_multiplier")
_SEPARATELY_PRINTED_FIELDS = frozenset({"adversaries", "warnings"})
_DEFAULT_PARAMETER_COUNT = 6_090


@click.group(
    epilog=output.example("fleetfed privacy plan --epsilon 8 --delta 1e-6 --rounds 200", "fleetfed privacy explain")
)
def privacy() -> None:
    """Plan and explain differential privacy."""


@privacy.command(
    epilog=output.example(
        "fleetfed privacy plan --epsilon 8 --delta 1e-6 --rounds 200 --devices 2000 --cohort 200",
        "fleetfed privacy plan --epsilon 4 --rounds 256 --mechanism devices --honest 80 --participations 16",
    )
)
@click.option("--epsilon", type=click.FloatRange(0.001, 1000), default=8.0, show_default=True, help="Privacy budget.")
@click.option(
    "--delta",
    type=click.FloatRange(1e-15, 0.01),
    default=1e-6,
    show_default=True,
    help="Delta of the (epsilon, delta) guarantee.",
)
@click.option("--rounds", type=click.IntRange(1, 1_000_000), default=200, show_default=True, help="Number of rounds.")
@click.option(
    "--mechanism",
    type=click.Choice([mechanism.value for mechanism in Mechanism]),
    default=Mechanism.COORDINATOR.value,
    show_default=True,
    help="Who adds the noise.",
)
@click.option(
    "--devices",
    type=click.IntRange(1, 100_000_000),
    default=1000,
    show_default=True,
    help="Number of enrolled devices.",
)
@click.option(
    "--cohort", type=click.IntRange(1, 100_000), default=100, show_default=True, help="Number of devices per round."
)
@click.option("--sites", type=click.IntRange(1, 100_000), default=1, show_default=True, help="Number of leaf gateways.")
@click.option(
    "--participations",
    type=click.IntRange(1, 1_000_000),
    help="Maximum number of rounds per device, over its lifetime.  [default: a limit that few devices reach]",
)
@click.option(
    "--separation",
    type=click.IntRange(1, 1_000_000),
    default=1,
    show_default=True,
    help="Minimum number of rounds between a device's participations.",
)
@click.option(
    "--honest",
    type=click.IntRange(2, 100_000),
    help="If devices add the noise: number of honest devices in each site's sum.  [default: 4/5 of them]",
)
@click.option(
    "--model",
    "model",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Model file to plan for. Its .card must be in the same directory.",
)
@click.option(
    "--parameters",
    type=click.IntRange(1),
    help=(
        f"Number of model parameters, if there is no card.  [default: {_DEFAULT_PARAMETER_COUNT}, "
        "as in the digits model]"
    ),
)
@click.option(
    "--clip",
    type=click.FloatRange(1e-6, 1e6),
    default=1.0,
    show_default=True,
    help="Maximum L2 norm of an update. Rounds lower it if the resulting noise would harm the model.",
)
@click.option(
    "--resolution",
    type=click.FloatRange(0.75, 1000),
    default=8.0,
    show_default=True,
    help="Number of quantization levels.",
)
@output.json_option
def plan(
    epsilon: float,
    delta: float,
    rounds: int,
    mechanism: str,
    devices: int,
    cohort: int,
    sites: int,
    participations: int | None,
    separation: int,
    honest: int | None,
    model: Path | None,
    parameters: int | None,
    clip: float,
    resolution: float,
    as_json: bool,
) -> None:
    """Calculate the noise that a privacy budget requires.

    The command also shows how the noise affects the signal and which parties can read which data. The calculation
    assumes no privacy amplification by sampling, because participation is public.
    """
    from fleetfed.cloud_coordinator.coordinator.privacy import planner
    from fleetfed.cloud_coordinator.coordinator.settings.privacy import (
        CoordinatorNoise,
        DeviceNoise,
        GatewayNoise,
        PrivacyConfig,
    )

    size, tensors, tolerance = _read_model(model, parameters)
    fleet = planner.PlannedFleet(
        devices=devices, cohort=cohort, rounds=rounds, parameters=size, tensors=tensors, sites=sites
    )
    kinds: dict[str, PrivacyConfig] = {
        Mechanism.COORDINATOR: CoordinatorNoise(),
        Mechanism.GATEWAYS: GatewayNoise(sums=sites),
        Mechanism.DEVICES: DeviceNoise(honest=honest or max(cohort // sites * 4 // 5, 2)),
    }
    max_participations = participations or min(fleet.usual_participations(), -(-rounds // separation))
    config = replace(
        kinds[mechanism],
        epsilon=epsilon,
        delta=delta,
        participations=max_participations,
        separation=separation,
        clip=clip,
        resolution=resolution,
    )
    prediction = planner.plan(config, fleet, tolerance)
    budgets = planner.compare(config, fleet)
    if as_json:
        output.print_json({**prediction, "budgets": budgets})
    else:
        _show(prediction, budgets)


def _read_model(model: Path | None, parameters: int | None) -> tuple[int, int, NoiseTolerance | None]:
    """Return the numbers of parameters and tensors, and the noise that the model tolerates if there is a file."""
    if model is None:
        return parameters or _DEFAULT_PARAMETER_COUNT, 6, None
    from fleetfed.cloud_coordinator.coordinator.training.noise import NoiseTolerance
    from fleetfed.cloud_coordinator.coordinator.training.operator_versions import read_model

    source = read_model(model, model.with_suffix(".card"))
    return source.card.parameters, len(source.card.tensors), NoiseTolerance.of(source.file, source.card)


def _show(prediction: Prediction, budgets: list[BudgetRow]) -> None:
    output.pairs(
        {name: value for name, value in prediction.items() if name not in _SEPARATELY_PRINTED_FIELDS},
        first=_LEADING_FIELDS,
    )
    print()
    output.table(("who", "learns"), [(row["who"], row["learns"]) for row in prediction["adversaries"]])
    output.table([f"{name}>" for name in budgets[0]], [list(row.values()) for row in budgets])
    for text in prediction["warnings"]:
        print(f"warning: {text}")


@privacy.command(epilog=output.example("fleetfed privacy explain", "fleetfed privacy explain --json"))
@control_options
@output.json_option
def explain(config: Path, timeout: float, as_json: bool) -> None:
    """Show the current privacy guarantees, the budget spent and the trust assumptions."""
    result = ask(config, GetStatus(), timeout=timeout).privacy
    if as_json:
        output.print_json(result)
    elif isinstance(result, Empty):
        print("The rounds are not differentially private. See `fleetfed privacy plan` and [rounds.privacy].")
    else:
        output.pairs(to_table(result), first=_LEADING_FIELDS)
        if result.epsilon is None:
            total = result.rounds + result.rounds_without_privacy
            print(
                f"No epsilon covers the model as a whole. {result.rounds_without_privacy} of {total} rounds had no "
                "noise, or a restore has lost their records. The epsilons above are only the cost of the other rounds."
            )

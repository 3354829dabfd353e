"""The result of a simulated or real run: the model and its training history."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

from fleetfed.cloud_coordinator.coordinator.training.clips import ClipState
from fleetfed.cloud_coordinator.coordinator.training.step import ServerState
from fleetfed.models.export.keras_model import fill
from fleetfed.sdk.simulation.scaffold import ControlVariates
from fleetfed.shared.control.aborts import tally
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.metric import Score
from fleetfed.shared.system import extras
from fleetfed.shared.system.output import format_size

COLUMNS: Final = (
    "round",
    "outcome",
    "reason",
    "accuracy",
    "error",
    "loss",
    "holdout_accuracy",
    "holdout_error",
    "holdout_loss",
    "training_loss",
    "examples",
    "contributors",
    "participants",
    "missing",
    "bytes_up",
    "bytes_down",
    "epsilon",
    "seconds",
    "fleet_seconds",
)
"""The columns of the history. They are described in docs/how-to/python.md."""


def make_row(known: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row with all columns; None where nothing is known."""
    return {name: known.get(name) for name in COLUMNS}


def progress_line(row: Mapping[str, Any]) -> str:
    """Describe a round in one line."""
    if row["reason"]:
        return f"round {row['round']:>3}  {row['outcome']}: {row['reason']}"
    score = Score.of(row)
    measured = "" if score is None else f"{'held-out ' * score.held_out}{score.metric} {score}  "
    traffic = f"up {format_size(row['bytes_up']):>8}  down {format_size(row['bytes_down']):>8}"
    epsilon = f"  epsilon {row['epsilon']:.3g}" if row["epsilon"] else ""
    missing = f"  without: {tally(row['missing'])}" if row["missing"] else ""
    devices = f"{row['contributors']} devices"
    return f"round {row['round']:>3}  {measured}{devices}  {traffic}  {row['seconds']:.2f} s{epsilon}{missing}"


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Run:
    """A trained model and its training history.

    Attributes:
        model: The contents of the model file.
        card: The model card.
        history: One row per round. Each row is a dictionary with the keys in `COLUMNS`.
        state: The server's optimizer state, which a simulation needs to resume.
        clips: The state of the quantization clips, which a simulation needs to resume.
        variates: SCAFFOLD's control variates, which a simulation needs to resume.
        times: Each device's training time in the last simulated round, in seconds. These times determine the next
            round's time limit.
    """

    model: bytes
    card: ModelCard
    history: list[dict[str, Any]] = field(default_factory=list)
    state: ServerState = field(default_factory=ServerState)
    clips: ClipState | None = None
    variates: ControlVariates = field(default_factory=ControlVariates)
    times: tuple[float, ...] = ()

    def __repr__(self) -> str:
        score = next(filter(None, map(Score.of, reversed(self.history))), None)
        measured = "" if score is None else f", {'held-out ' * score.held_out}{score.metric} {score}"
        return f"<Run of {self.card.name}: {len(self.history)} rounds{measured}, file {self.sha256[:16]}>"

    @property
    def sha256(self) -> str:
        """The SHA-256 of the model file, in hex."""
        return hashlib.sha256(self.model).hexdigest()

    def save(self, path: str | Path) -> Path:
        """Write the model file and its card, and return the path of the model file.

        Raises:
            ConfigError: The path's suffix does not match the model's format.
        """
        path = Path(path)
        if path.suffix != self.card.suffix:
            raise ConfigError(
                f"{path}: the file name must end in {self.card.suffix}. For a Keras model, use to_keras()"
            )
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(self.model)
        path.with_suffix(".card").write_bytes(self.card.encode())
        return path

    def to_keras(self, model: Any) -> Any:
        """Copy the trained weights into the Keras model that the run started from, and return that model.

        Raises:
            ConfigError: The Keras model does not match the trained model.
        """
        fill(model, self.model, self.card)
        return model

    def to_pandas(self) -> Any:
        """Return the history as a ``pandas.DataFrame`` with the round as its index."""
        extras.require("notebook", "pandas", purpose="to_pandas()")
        import pandas

        return pandas.DataFrame(self.history, columns=COLUMNS).set_index("round")

    def plot(self, axes: Any = None, *, label: str = "") -> Any:
        """Plot the score against cumulative traffic, and return the Matplotlib axes.

        To compare runs, pass the returned axes to another run's ``plot``.

        Raises:
            ConfigError: No round has a score.
        """
        extras.require("notebook", "matplotlib", purpose="plot()")
        from matplotlib import pyplot

        megabytes = accumulate((row["bytes_up"] + row["bytes_down"]) / 1e6 for row in self.history)
        points = [(at, score) for at, score in zip(megabytes, Score.series(self.history), strict=True) if score]
        if not points:
            raise ConfigError("no round has been evaluated. Pass a validation set, or set `holdout` to a value above 0")
        axes = axes or pyplot.subplots()[1]
        axes.plot([at for at, _ in points], [score.value for _, score in points], marker=".", label=label)
        axes.set(xlabel="MB of updates and patches", ylabel=str(self.card.metric))
        if label:
            axes.legend()
        return axes

"""Notice a simulation that has made a trained model worse."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.sdk.comparison.devices import Devices
from fleetfed.sdk.comparison.experiment import Experiment
from fleetfed.sdk.comparison.scoring import make_scorer
from fleetfed.sdk.run import Run
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.wire.metric import Score, worse_by

_log = logging.getLogger(__name__)


def degradation_warnings(experiment: Experiment, run: Run) -> list[str]:
    """Return a warning if the last version is worse than a trained initial model, on the same examples."""
    initial = experiment.initial
    monitor = experiment.config.monitor or run.card.metric
    has_scores = any(Score.series(experiment.rows(run.history), monitor))
    if not has_scores or is_untrained(initial.file, initial.card):
        return []
    try:
        with tempfile.TemporaryDirectory(prefix="fleetfed-") as directory:
            scorer, examples = make_scorer(Devices(experiment, Path(directory)), None)
            before = scorer(initial.weights).values[monitor]
            after = scorer(read_weights(run.model, run.card.table)).values[monitor]
    # A custom trainer may raise anything, and that must not cost the finished run.
    except Exception as error:  # noqa: BLE001
        _log.warning("the last version is not compared with the initial model: %r", error)
        return []
    if worse_by(before, after, monitor) <= ReleaseConfig().tolerance:
        return []
    return [
        f"the last version is worse than the initial model: {monitor} went from {before:.4g} to {after:.4g} on "
        f"{examples}. Lower the learning rate, check the devices' data, or keep the initial model"
    ]

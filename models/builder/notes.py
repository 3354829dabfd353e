"""List everything that devices do differently from what ``compile`` and ``fit`` would do."""

from __future__ import annotations

from fleetfed.models.builder.metrics import read_metrics
from fleetfed.models.builder.optimizer import read_optimizer
from fleetfed.models.builder.programs import Programs


def notes_on(programs: Programs) -> list[str]:
    """Return one note for each difference."""
    model = programs.interface.model
    objective = programs.objective
    notes = [*read_optimizer(model)[1], *read_metrics(model, objective.outputs)[1]]
    if programs.is_stochastic:
        notes.append("The model draws random numbers during inference. Inference and evaluation use their means.")
    if objective.overridden:
        notes.append("Sample weights and class weights apply only if compute_loss uses its argument sample_weight.")
    notes += [
        f"The loss {head.output.loss} has one value for a whole batch, so weights cannot favor single examples."
        for head in objective.heads
        if head.batchwise
    ]
    return notes

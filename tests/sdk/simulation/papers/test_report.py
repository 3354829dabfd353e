"""What a table says of the accuracies that it marks."""

from __future__ import annotations

from fleetfed.sdk.simulation.papers import report
from fleetfed.sdk.simulation.papers.measure import Measured
from fleetfed.sdk.simulation.papers.tables import Table


def test_accuracy_milestone_shows_first_round_and_cumulative_traffic() -> None:
    table = Table(title="Marks", model="digits", settings={}, marks=(0.95, 0.99))
    row = Measured(
        accuracy=[0.5, 0.95, 0.9899],
        examples=[10] * 3,
        bytes_up=[1000, 2000, 4000],
        bytes_down=[5000] * 3,
        rounds_of={"d-01": 3},
    )
    titles, _, cells = (map(str.strip, line.split("|")) for line in report.markdown(table, {"a": row}).splitlines()[2:])
    found = dict(zip(titles, cells, strict=True))
    assert (found["95 % in round"], found["99 % in round"]) == ("2 (3.0 kB up, 10.0 kB down)", "none")

"""Run an evaluation round or a statistics round, and wait for its result."""

from __future__ import annotations

from collections.abc import Callable

from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.control import aborts, commands
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.system import console
from fleetfed.shared.wire.messages import Outcome


async def run_evaluation(
    client: ControlClient, command: commands.Evaluate | commands.QueryStatistics, notify: Callable[[str], object]
) -> RoundRow:
    """Request the round, and return its row of the history. ``notify`` receives the reason for any wait.

    Raises:
        CommandFailedError: The round was aborted or canceled.
    """
    number = (await client.ask(command)).evaluation_round
    last_reported = ""
    async for _ in client.watch():
        # The published status may be older than the request, so the coordinator is asked.
        status = await client.ask(commands.GetStatus())
        for row in status.history:
            if row.round == number and row.purpose != "train":
                if row.outcome == Outcome.ABORTED:
                    reason = "; ".join(filter(None, (aborts.explain(row), row.remedy)))
                    raise CommandFailedError(f"round {row.round} was aborted: {reason}")
                return row
        waiting = status.waiting_for
        if not status.evaluating:
            raise CommandFailedError(status.evaluation_problem or "an operator canceled the evaluation")
        if waiting not in ("", last_reported):
            last_reported = waiting
            notify(console.printable(f"The evaluation is waiting for {waiting}"))
    raise AssertionError("the status stream ended unexpectedly")


async def run_statistics(
    client: ControlClient, command: commands.QueryStatistics, notify: Callable[[str], object]
) -> tuple[int, list[int]]:
    """Return a statistics round's device count, and the sum of the devices' vectors. Raises like `run_evaluation`."""
    row = await run_evaluation(client, command, notify)
    for absence in aborts.describe_absences(row):
        notify(console.printable(f"round {row.round}: {absence}"))
    words: list[int] = []
    while True:
        page = await client.ask(commands.GetStatistics(round=row.round, skip=len(words)))
        words += page.words
        if len(words) >= page.total:
            return row.contributors, words

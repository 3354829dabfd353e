"""Print the progress of a local fleet: one line per round."""

from __future__ import annotations

from typing import Final, TextIO

from fleetfed.sdk.local.report import RoundSummary
from fleetfed.shared.system.output import format_size
from fleetfed.shared.wire.metric import Score

_CLEAR_LINE_ESCAPE: Final = "\r\x1b[K"


class Screen:
    """Prints messages and finished rounds. On a terminal, the last line shows the progress of the open round."""

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._last_round: RoundSummary | None = None

    def say(self, text: str) -> None:
        """Print a message."""
        self.close()
        print(text, file=self._file, flush=True)

    def round(self, facts: RoundSummary) -> None:
        """Print a finished round, with the traffic since the previous one."""
        previous = self._last_round
        self._last_round = facts
        baseline = [] if facts.baseline is None else [Score(facts.metric, facts.baseline)]
        if previous is None or (previous.baseline is None) != (facts.baseline is None):
            if facts.in_percent:
                self.say("Errors are in percent of each channel's range.")
            self._print_row(
                "round", facts.metric, *(["baseline"] if baseline else []), "participants", "up", "down", "seconds"
            )
        self._print_row(
            facts.round,
            facts.outcome if facts.score is None else Score(facts.metric, facts.score),
            *baseline,
            facts.participants,
            format_size(facts.wire_up - (previous.wire_up if previous else 0)),
            format_size(facts.wire_down - (previous.wire_down if previous else 0)),
            f"{facts.seconds:.2f}",
        )

    def progress(self, text: str) -> None:
        """Replace the progress line. Do nothing if the output is not a terminal."""
        if self._file.isatty():
            print(_CLEAR_LINE_ESCAPE + text, end="", file=self._file, flush=True)

    def close(self) -> None:
        """Erase the progress line."""
        self.progress("")

    def _print_row(self, *cells: object) -> None:
        self.say("  ".join(f"{cell!s:>12}" for cell in cells))

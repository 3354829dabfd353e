"""Remember which examples the fleet has learned from, for ``ready.new_examples``."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from fleetfed.device.storage.records import Answer, AnswerOutcome
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.system.files import write_atomic


class UsedExamples:
    """The fingerprints of the examples in the last counted update, and in each later one whose result is pending.

    The durable answers determine which fingerprints apply, so a power cut at any moment changes nothing.

    Args:
        state: the state directory.
    """

    def __init__(self, state: Path) -> None:
        self._counted_path = state / "used_examples"

    def offer(self, round_: int, examples: Fingerprints) -> None:
        """Store the examples of an update, before the update itself is stored."""
        write_atomic(self._counted_path.with_suffix(f".{round_:016d}"), examples.tobytes(), mode=0o600)

    def settle(self, answers: Iterable[Answer]) -> Fingerprints:
        """Apply the results of all known answers; return the examples that are not new.

        These include the examples of an accepted update whose result is pending. Otherwise the device would train on
        them again.
        """
        by_round = {answer.round: answer for answer in answers}
        counted_round = max(
            (answer.round for answer in by_round.values() if answer.version and self._has_examples(answer.round)),
            default=0,
        )
        used_path = self._counted_path
        for path in sorted(used_path.parent.glob(f"{used_path.name}.{'[0-9]' * 16}")):
            answer = by_round.get(int(path.suffix[1:]))
            if answer is None or answer.round < counted_round:
                path.unlink()
            elif answer.version:
                path.replace(self._counted_path)
            elif not answer.undecided and answer.outcome is not AnswerOutcome.PENDING:
                path.unlink()
            elif answer.outcome is AnswerOutcome.ACCEPTED:
                used_path = path
        data = used_path.read_bytes() if used_path.exists() else b""
        return np.frombuffer(data, dtype=np.uint32, count=len(data) // 4)

    def _has_examples(self, round_: int) -> bool:
        """Return whether fingerprints are stored for a round. An evaluation round has none."""
        return self._counted_path.with_suffix(f".{round_:016d}").exists()

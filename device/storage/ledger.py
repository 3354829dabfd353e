"""The privacy ledger: how much of its privacy budget the device has spent in each fleet and task.

`fleetfed.device.modes.private` has the rules for spending it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Final

from fleetfed.shared.errors import LocalProtocolError, RemoteProtocolError, UnreadableStateError
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.system.files import Disk, add_checksum, strip_checksum, write_atomic
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.envelope import KeyId
from fleetfed.shared.wire.fields import Count

_FORMAT: Final = 1
_MAX_FLEETS: Final = 64
_LEDGER_LOST: Final = (
    "The device cannot take part in rounds without knowing its privacy spending. It needs a new identity: run "
    "`fleetfed revoke ID`, stop the device, delete its state directory, and run `fleetfed join INVITATION --replace` "
    "with a new invitation from `fleetfed invite device`"
)


MAX_SIGNERS: Final = 16
"""Coordinators' keys for which the ledger holds the last round."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacySpending:
    """The privacy spending in one task of a fleet.

    Attributes:
        participations: DP rounds for which an update was made.
        rounds: the last of them by coordinator's key (hex; empty if it is not known).
        last_plan: header hash of the plan that was debited last.
        most: participations that the last plan and the policy allowed; for people.
        cost: the total privacy cost (`fleetfed.shared.privacy.cost`).
    """

    participations: Count = 0
    rounds: Annotated[dict[str, Count], Length(0, MAX_SIGNERS)] = field(default_factory=dict)
    last_plan: Annotated[bytes, Length(0, 32)] = b""
    most: Count = 0
    cost: Annotated[tuple[float, ...], Length(0, 5)] = ()

    @property
    def last_round(self) -> int:
        """The last DP round that the device took part in; 0 for none."""
        return max(self.rounds.values(), default=0)

    def with_at_least(self, spent: int) -> PrivacySpending:
        """Return the spending with at least the participations that the enrollment service knows."""
        return replace(self, participations=max(self.participations, spent))

    def plus(self, other: PrivacySpending) -> PrivacySpending:
        """Return the spending with the participations and the cost of another task added."""
        return replace(
            self,
            participations=self.participations + other.participations,
            most=self.most + other.most,
            cost=tuple(map(sum, zip_longest(self.cost, other.cost, fillvalue=0.0))),
        )

    def discard_untrusted(self, is_trusted: Callable[[KeyId], bool]) -> PrivacySpending:
        """Return the spending without the rounds of coordinators that are not trusted; its participations stay."""
        rounds = {key: last for key, last in self.rounds.items() if not key or is_trusted(KeyId(bytes.fromhex(key)))}
        if len(rounds) == len(self.rounds):
            return self
        # Its answers are discarded too. If its key is listed again, a second answer to its plan must be charged.
        return replace(self, rounds=rounds, last_plan=b"")


NO_SPENDING: Final = PrivacySpending()


@dataclass(frozen=True, slots=True, kw_only=True)
class _LedgerFile:
    format: Annotated[int, Range(_FORMAT, _FORMAT)] = _FORMAT
    accounts: Annotated[dict[Annotated[str, Length(1, 100)], PrivacySpending], Length(0, _MAX_FLEETS)] = field(
        default_factory=dict
    )


class Ledger:
    """The ledger's file, which is replaced as a whole and has a digest. It has an account for each fleet and task.

    Args:
        path: the ledger's file. If it is missing, the ledger is empty.
        disk: writes the file.

    Attributes:
        lock: held by a task's thread from its check of the budget until its debit.

    Raises:
        UnreadableStateError: the file is corrupt, closed to this account, or from a newer version.
    """

    def __init__(self, path: Path, *, disk: Disk) -> None:
        self._path = path
        self._disk = disk
        self._accounts = self._read()
        self.lock = threading.RLock()

    def require(self, spent: int) -> None:
        """Raise `UnreadableStateError` if the ledger holds fewer participations than ``spent``, over all accounts."""
        if self.spent < spent:
            raise UnreadableStateError(
                f"{self._path}: the privacy ledger records only {self.spent} of {spent} participations. {_LEDGER_LOST}",
                self._path,
            )

    @property
    def spent(self) -> int:
        """The participations in all accounts."""
        return sum(spending.participations for spending in self._accounts.values())

    def spending(self, fleet: str, task: str = "") -> PrivacySpending:
        """Return the spending in a task."""
        return self._accounts.get(_account(fleet, task), NO_SPENDING)

    def in_other_tasks(self, fleet: str, task: str, *, inherited: int = 0) -> PrivacySpending:
        """Return the total spending in the fleet's other tasks, including those that the device has left.

        Every task starts from the participations that were ``inherited`` at enrollment, so they are left out.
        """
        total = NO_SPENDING
        own = _account(fleet, task)
        for name, spending in self._accounts.items():
            if name != own and name.partition("/")[0] == fleet:
                total = total.plus(replace(spending, participations=max(spending.participations - inherited, 0)))
        return total

    def save(self, fleet: str, spending: PrivacySpending, task: str = "") -> None:
        """Make the spending in a task durable.

        Raises:
            LocalProtocolError: it is less than before.
        """
        with self.lock:
            before = self.spending(fleet, task)
            if spending.participations < before.participations or spending.last_round < before.last_round:
                raise LocalProtocolError(f"privacy spending cannot decrease from {before} to {spending}")
            self._write({**self._accounts, _account(fleet, task): spending})

    def discard_untrusted(self, is_trusted: Callable[[KeyId], bool], task: str = "") -> bool:
        """Discard a task's rounds of coordinators that are not trusted; return whether there were any."""
        return self._change(task, lambda each: each.discard_untrusted(is_trusted))

    def forget_plans(self, task: str = "") -> None:
        """Forget which plans were debited, because an answer may be lost: a second one would have to be charged."""
        self._change(task, lambda each: replace(each, last_plan=b""))

    def _change(self, task: str, change: Callable[[PrivacySpending], PrivacySpending]) -> bool:
        with self.lock:
            before = self._accounts
            after = {name: change(each) if name.partition("/")[2] == task else each for name, each in before.items()}
            if after != before:
                self._write(after)
            return after != before

    def _write(self, accounts: dict[str, PrivacySpending]) -> None:
        if len(accounts) > _MAX_FLEETS:
            raise LocalProtocolError(f"{self._path}: the ledger cannot hold more than {_MAX_FLEETS} fleets and tasks")
        write_atomic(
            self._path, add_checksum(codec.encode(_LedgerFile(accounts=accounts))), mode=0o600, disk=self._disk
        )
        self._accounts = accounts

    def _read(self) -> dict[str, PrivacySpending]:
        try:
            raw = strip_checksum(self._path.read_bytes())
            if raw is None:
                raise UnreadableStateError(f"{self._path}: the privacy ledger is corrupt. {_LEDGER_LOST}", self._path)
            return codec.decode(_LedgerFile, raw, limit=limits.MAX_SMALL_MESSAGE).accounts
        except FileNotFoundError:
            return {}
        except (PermissionError, RemoteProtocolError) as error:
            what = f"the privacy ledger {self._path}"
            raise UnreadableStateError.caused_by(error, what, self._path, if_corrupt=_LEDGER_LOST) from error


def _account(fleet: str, task: str) -> str:
    return f"{fleet}/{task}" if task else fleet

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

_FORMAT_VERSION: Final = 1
_MAX_PRIVACY_ACCOUNTS: Final = 64
_LEDGER_LOST_MESSAGE: Final = (
    "The device cannot take part in rounds without knowing its privacy spending. It needs a new identity: run "
    "`fleetfed revoke ID`, stop the device, delete its state directory, and run `fleetfed join INVITATION --replace` "
    "with a new invitation from `fleetfed invite device`"
)


MAX_TRACKED_COORDINATOR_KEYS: Final = 16
"""The ledger holds the last round for at most this many coordinator keys."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacySpending:
    """The privacy spending in one task of a fleet.

    Attributes:
        participations: the number of DP rounds for which the device made an update.
        rounds: the device's last DP round for each coordinator key. The key is in hex, or empty if it is not known.
        last_plan: header hash of the plan that was debited last.
        most: the maximum participations that the last plan and the policy allowed. It is only for display.
        cost: the total privacy cost (`fleetfed.shared.privacy.cost`).
    """

    participations: Count = 0
    rounds: Annotated[dict[str, Count], Length(0, MAX_TRACKED_COORDINATOR_KEYS)] = field(default_factory=dict)
    last_plan: Annotated[bytes, Length(0, 32)] = b""
    most: Count = 0
    cost: Annotated[tuple[float, ...], Length(0, 5)] = ()

    @property
    def last_round(self) -> int:
        """The last DP round that the device took part in; 0 for none."""
        return max(self.rounds.values(), default=0)

    def with_at_least(self, spent: int) -> PrivacySpending:
        """Return the spending with at least as many participations as the enrollment service has recorded."""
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
        """Return the spending without the rounds of untrusted coordinators. The participation count is unchanged."""
        rounds = {key: last for key, last in self.rounds.items() if not key or is_trusted(KeyId(bytes.fromhex(key)))}
        if len(rounds) == len(self.rounds):
            return self
        # The coordinator's answers are discarded too. If its key is trusted again, a second answer to its plan must be
        # charged.
        return replace(self, rounds=rounds, last_plan=b"")


NO_SPENDING: Final = PrivacySpending()


@dataclass(frozen=True, slots=True, kw_only=True)
class _LedgerFile:
    format: Annotated[int, Range(_FORMAT_VERSION, _FORMAT_VERSION)] = _FORMAT_VERSION
    accounts: Annotated[dict[Annotated[str, Length(1, 100)], PrivacySpending], Length(0, _MAX_PRIVACY_ACCOUNTS)] = (
        field(default_factory=dict)
    )


class Ledger:
    """The ledger file, with an account for each fleet and task. It has a checksum and is replaced atomically.

    Args:
        path: the ledger's file. If it is missing, the ledger is empty.
        disk: writes the file.

    Attributes:
        lock: held by a task's thread from its check of the budget until its debit.

    Raises:
        UnreadableStateError: the file is corrupt, not readable by this user, or from a newer version.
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
                f"{self._path}: the privacy ledger records only {self.spent} of {spent} participations. "
                f"{_LEDGER_LOST_MESSAGE}",
                self._path,
            )

    @property
    def spent(self) -> int:
        """The participations in all accounts."""
        return sum(spending.participations for spending in self._accounts.values())

    def spending(self, fleet: str, task: str = "") -> PrivacySpending:
        """Return the spending in a task."""
        return self._accounts.get(_account_name(fleet, task), NO_SPENDING)

    def in_other_tasks(self, fleet: str, task: str, *, inherited: int = 0) -> PrivacySpending:
        """Return the total spending in the fleet's other tasks, including those that the device has left.

        Every task starts from the participations that were ``inherited`` at enrollment, so they are left out.
        """
        total = NO_SPENDING
        own_account = _account_name(fleet, task)
        for name, spending in self._accounts.items():
            if name != own_account and name.partition("/")[0] == fleet:
                total = total.plus(replace(spending, participations=max(spending.participations - inherited, 0)))
        return total

    def save(self, fleet: str, spending: PrivacySpending, task: str = "") -> None:
        """Make the spending in a task durable.

        Raises:
            LocalProtocolError: the spending has decreased.
        """
        with self.lock:
            previous = self.spending(fleet, task)
            if spending.participations < previous.participations or spending.last_round < previous.last_round:
                raise LocalProtocolError(f"privacy spending cannot decrease from {previous} to {spending}")
            self._write({**self._accounts, _account_name(fleet, task): spending})

    def discard_untrusted(self, is_trusted: Callable[[KeyId], bool], task: str = "") -> bool:
        """Discard a task's rounds of coordinators that are not trusted; return whether there were any."""
        return self._update_accounts(task, lambda spending: spending.discard_untrusted(is_trusted))

    def forget_plans(self, task: str = "") -> None:
        """Forget which plans were debited. Call this if an answer was lost, so that a second answer is charged."""
        self._update_accounts(task, lambda spending: replace(spending, last_plan=b""))

    def _update_accounts(self, task: str, change: Callable[[PrivacySpending], PrivacySpending]) -> bool:
        with self.lock:
            before = self._accounts
            after = {
                name: change(spending) if name.partition("/")[2] == task else spending
                for name, spending in before.items()
            }
            if after != before:
                self._write(after)
            return after != before

    def _write(self, accounts: dict[str, PrivacySpending]) -> None:
        if len(accounts) > _MAX_PRIVACY_ACCOUNTS:
            raise LocalProtocolError(
                f"{self._path}: the ledger cannot hold more than {_MAX_PRIVACY_ACCOUNTS} fleets and tasks"
            )
        write_atomic(
            self._path, add_checksum(codec.encode(_LedgerFile(accounts=accounts))), mode=0o600, disk=self._disk
        )
        self._accounts = accounts

    def _read(self) -> dict[str, PrivacySpending]:
        try:
            raw = strip_checksum(self._path.read_bytes())
            if raw is None:
                raise UnreadableStateError(
                    f"{self._path}: the privacy ledger is corrupt. {_LEDGER_LOST_MESSAGE}", self._path
                )
            return codec.decode(_LedgerFile, raw, limit=limits.MAX_SMALL_MESSAGE_BYTES).accounts
        except FileNotFoundError:
            return {}
        except (PermissionError, RemoteProtocolError) as error:
            description = f"the privacy ledger {self._path}"
            raise UnreadableStateError.caused_by(
                error, description, self._path, if_corrupt=_LEDGER_LOST_MESSAGE
            ) from error


def _account_name(fleet: str, task: str) -> str:
    return f"{fleet}/{task}" if task else fleet

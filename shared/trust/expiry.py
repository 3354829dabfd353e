"""Default lifetimes, and the dates that operators are warned of. Revocation ends a membership, not the calendar."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.clock import DAY
from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Count, Id, Millis

LIFELONG_DAYS: Final = 36_500
"""The lifetime of authorities, and of certificates that their owners do not limit."""
METADATA_DAYS: Final = 425
"""The lifetime of the trust metadata that people sign: a year without a warning, and then the `NOTICE`."""
NOTICE: Final = 60 * DAY
"""Milliseconds before an expiry at which warnings begin."""
MAX_EXPIRIES: Final = 100
"""The coordinator is told this many of the earliest dates."""


def is_limited(not_before: int, not_after: int) -> bool:
    """Return whether a certificate with these dates has less than the default lifetime."""
    return not_after - not_before < LIFELONG_DAYS * DAY


@dataclass(frozen=True, slots=True, kw_only=True)
class Expiry:
    """The end of a member's limited certificate, or of an external CA's certificate or revocation list.

    Attributes:
        name: the member's id, or the CA's name.
        at: unix milliseconds.
        serial: the member's serial number; 0 for a CA.
        listener: the kind of broker that accepts the CA; empty for a member.
    """

    name: Id
    at: Millis
    serial: Count = 0
    listener: Annotated[str, Length(0, 8)] = ""

    @property
    def command(self) -> str:
        """The command that postpones it."""
        if self.listener:
            return f"fleetfed keys add-ca {self.name} --listener {self.listener} --chain FILE --crl FILE"
        return f"fleetfed keys renew-certificates {self.name}"

    def warning(self, now: int) -> str:
        """Return what expires, when, and what to do."""
        what = "certificate or revocation list of the CA" if self.listener else "certificate of"
        days = (self.at - now) / DAY
        when = f"expires in {days:.1f} days" if days > 0 else f"expired {-days:.1f} days ago"
        return f"the {what} {self.name} {when}; run `{self.command}`, and follow its instructions"

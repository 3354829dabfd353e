"""Name an operator's connection slots: extra TLS certificates, ``alice@1`` to ``alice@16``, for the same key.

The fleet's brokers allow one connection per certificate name, so that nobody can take over another member's session.
An operator runs several processes at once, and each connects with the certificate of a free slot.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

CONNECTION_SLOTS_PER_OPERATOR: Final = 16
SLOT_SEPARATOR: Final = "@"
"""No id and no ``client_id_prefix`` contains it, so a slot never has the name of a member."""


def slot_names(operator: str) -> list[str]:
    """Return the common names of an operator's slots. They are also user names and client ids at the broker."""
    return [f"{operator}{SLOT_SEPARATOR}{number}" for number in range(1, CONNECTION_SLOTS_PER_OPERATOR + 1)]


def member_of(name: str) -> str:
    """Return the id of the member that a certificate's common name belongs to.

    >>> member_of("alice@3"), member_of("d-07")
    ('alice', 'd-07')
    """
    return name.partition(SLOT_SEPARATOR)[0]


def slot_certificate(cert: Path, name: str) -> Path:
    """Return the path of a slot's certificate; ``cert`` is the operator's main certificate."""
    return cert.parent / "slots" / f"{name}.pem"

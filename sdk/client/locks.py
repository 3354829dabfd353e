"""File locks that coordinate an operator's processes: connection slots and model transfers.

The locks are on the identity's existing files, so its directory may be read-only. The kernel releases the locks of a
process that is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import secrets
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.slots import SLOT_SEPARATOR, slot_certificate, slot_names
from fleetfed.shared.system.files import lock_file
from fleetfed.shared.trust.identity import CERTIFICATE_FILE

_log = logging.getLogger(__name__)

_POLL_INTERVAL_SECONDS: Final = 0.1
"""The lock is polled, because a blocking call could not be cancelled."""


class NoFreeSlotError(FleetFedError):
    """Other processes on this machine hold all of an operator's connection slots."""


@contextlib.contextmanager
def own_client_id(config: ConnectionConfig) -> Iterator[ConnectionConfig]:
    """Yield the settings with a client id that no other process on this machine uses until the block ends.

    The id and the certificate are those of a free connection slot. The id is random instead if the broker identifies
    the operator by a user name, or by a certificate without slots.

    Raises:
        NoFreeSlotError: all slots are in use.
    """
    files = config.tls
    slots = []
    if files is not None and config.client_certificate and not config.username:
        slots = [name for name in slot_names(config.client_id) if slot_certificate(files.cert, name).exists()]
    if files is None or not slots:
        yield replace(config, client_id=f"{config.client_id}{SLOT_SEPARATOR}{secrets.token_hex(4)}")
        return
    # Locks do not cover another machine with a copy of the identity. A random order avoids repeating a collision.
    for name in random.sample(slots, len(slots)):
        cert = slot_certificate(files.cert, name)
        with _try_lock(cert) as locked:
            if locked:
                yield replace(config, client_id=name, tls=replace(files, cert=cert))
                return
    raise NoFreeSlotError(
        f"other processes on this machine are using all {len(slots)} connections for {config.client_id}. "
        "Stop one of those processes, or create another operator with `fleetfed invite operator`."
    )


@contextlib.asynccontextmanager
async def transfer_turn(identity: Path) -> AsyncIterator[None]:
    """Wait until no other process transfers a model with the identity in this directory.

    The coordinator keeps one upload per operator, and one transfer uses all of an operator's request rate.
    """
    has_warned = False
    while True:
        with _try_lock(identity / CERTIFICATE_FILE) as locked:
            if locked:
                yield
                return
        if not has_warned:
            has_warned = True
            _log.warning("waiting for another process to finish transferring a model with the identity in %s", identity)
        await asyncio.sleep(_POLL_INTERVAL_SECONDS)


@contextlib.contextmanager
def _try_lock(path: Path) -> Iterator[bool]:
    """Lock a file; yield False if another holder has it."""
    with contextlib.ExitStack() as stack:
        locked = True
        try:
            stack.enter_context(lock_file(path, create=False))
        except BlockingIOError:
            locked = False
        except OSError as error:
            # NFS has no such lock. Without it, a collision costs a reconnect or a rejected upload.
            _log.info("cannot lock %s: %s", path, error.strerror)
        yield locked

"""Let root work in a service's directory safely, by dropping to the permissions of the directory's owner.

A compromised service can fill its directory with symlinks, FIFOs and crafted files. So the work runs in a child process
that has permanently become the directory's owner. Only a bounded amount of JSON comes back.
"""

from __future__ import annotations

import importlib
import json
import os
import pwd
import resource
import select
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

from fleetfed.shared.errors import ConfigError, FleetFedError, RemoteProtocolError, StorageError
from fleetfed.shared.node.hub_client import NotReachedError
from fleetfed.shared.system.files import other_owner

_MAX_CHILD_RESULT_BYTES: Final = 4 << 20
_MAX_CHILD_MEMORY_BYTES: Final = 2_000_000_000
"""The child needs its own limit: the service's limit does not cover it, and a file may be a symlink to /dev/zero."""
_ERROR_TYPES: Final[dict[str, type[FleetFedError]]] = {"config": ConfigError, "not_reached": NotReachedError}


def as_owner(directory: Path, work: Callable[[], Any], *, seconds: float = 20.0, limit_memory: bool = True) -> Any:
    """Return the result of ``work``, which must be JSON. Root runs it as the account that controls the directory.

    Raises:
        FleetFedError: The work failed, or took longer than ``seconds``.
    """
    owner = other_owner(directory)
    if owner is None:
        return work()
    # Import this before the fork: the owner may be unable to read software that is installed in a home directory.
    importlib.import_module("encodings.utf_8_sig")
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        if limit_memory:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_DATA, (_MAX_CHILD_MEMORY_BYTES, _MAX_CHILD_MEMORY_BYTES))
        _run_child(owner, work, writer)
    os.close(writer)
    try:
        kind, value = json.loads(_receive(reader, seconds))
    except (ValueError, TypeError) as error:
        raise StorageError(
            f"cannot use {directory} as its owner: no result within {seconds:.0f} s. Stop the service, and remove any "
            "pipes, devices and symlinks that have replaced its files"
        ) from error
    finally:
        os.close(reader)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    if kind == "result":
        return value
    error_type = _ERROR_TYPES.get(str(kind), StorageError)
    raise error_type(str(value))


def _run_child(owner: os.stat_result, work: Callable[[], Any], writer: int) -> NoReturn:
    try:
        try:
            _switch_user(owner)
            answer = ["result", work()]
        except NotReachedError as error:
            answer = ["not_reached", str(error)]
        except (ConfigError, RemoteProtocolError) as error:
            answer = ["config", str(error)]
        except Exception as error:  # noqa: BLE001 - the parent raises it
            answer = ["failed", str(error) or repr(error)]
        with open(writer, "w") as pipe:
            json.dump(answer, pipe)
    finally:
        os._exit(0)


def _switch_user(owner: os.stat_result) -> None:
    # The directory's group may still be root's, so prefer the account's primary group.
    try:
        account = pwd.getpwuid(owner.st_uid)
        group = account.pw_gid
        groups = os.getgrouplist(account.pw_name, group)
    except KeyError:
        group = owner.st_gid or owner.st_uid
        groups = [group]
    # Detach from root's terminal, because a process can inject keystrokes into its controlling terminal.
    os.setsid()
    with open(os.devnull) as devnull:
        os.dup2(devnull.fileno(), 0)
    os.setgroups(groups)
    os.setgid(group)
    # For root, this also sets the real and the saved ID, so the child cannot regain root.
    os.setuid(owner.st_uid)


def _receive(reader: int, seconds: float) -> bytes:
    """Return what the child writes, or empty bytes after a timeout or if the output is too long."""
    deadline = time.monotonic() + seconds
    data = b""
    while len(data) <= _MAX_CHILD_RESULT_BYTES:
        remaining = max(0.0, deadline - time.monotonic())
        readable, _, _ = select.select([reader], [], [], min(3600.0, remaining))
        if not readable:
            if time.monotonic() >= deadline:
                break
            continue
        part = os.read(reader, 1 << 16)
        if not part:
            return data
        data += part
    return b""


def read_text(path: Path) -> str | None:
    """Return a file's text, read with the permissions of its directory's owner; None if it is missing.

    Raises:
        ConfigError: The path is not a regular file, or the content is not UTF-8.
    """

    def read() -> str | None:
        if not path.exists():
            return None
        if not path.is_file():
            raise ConfigError(f"{path} is not a regular file. Delete it, and join again with the invitation")
        try:
            return path.read_text("utf-8-sig")
        except UnicodeDecodeError as error:
            raise ConfigError(f"{path} is not UTF-8 text. Delete it, and join again with the invitation") from error

    text = as_owner(path.parent, read)
    return None if text is None else str(text)

"""Act as the user who ran `sudo fleetfed init --here`, so that they own the keys and need no sudo later."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager


def sudo_user() -> pwd.struct_passwd | None:
    """Return the account that ran this command with sudo; None if root ran it."""
    # A shell from `sudo -i` also has sudo's variables. There, root must own the keys, as later commands run as root.
    is_this_command = "--here" in os.environ.get("SUDO_COMMAND", "").split()
    user_id = os.environ.get("SUDO_UID", "0")
    if os.getuid() or not is_this_command or user_id == "0":
        return None
    return pwd.getpwuid(int(user_id))


@contextmanager
def as_operator() -> Iterator[None]:
    """Use the permissions and the home directory of `sudo_user`. This is not a sandbox: the process can regain root."""
    account = sudo_user()
    if account is None:
        yield
        return
    home = os.path.expanduser("~")
    group = os.getegid()
    groups = os.getgroups()
    os.environ["HOME"] = account.pw_dir
    os.initgroups(account.pw_name, account.pw_gid)
    os.setegid(account.pw_gid)
    os.seteuid(account.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)
        os.setgroups(groups)
        os.environ["HOME"] = home

"""The action ``fleetfed.fleet.wheel``: builds or finds FleetFed's wheel on the control node."""

from __future__ import annotations

import fcntl
import hashlib
import subprocess
import sys
from pathlib import Path
from typing import Any

from ansible.constants import DEFAULT_LOCAL_TMP
from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase


class ActionModule(ActionBase):
    """Takes ``source`` or ``wheel``."""

    def run(self, tmp: None = None, task_vars: Any = None) -> dict[str, Any]:
        """Return the wheel's ``path``, and a name for its ``release`` that differs if the code does."""
        source, wheel = self._task.args["source"], self._task.args["wheel"]
        if bool(source) == bool(wheel):
            raise AnsibleActionFail("Set either common_source (a source tree) or common_wheel (a wheel).")
        given = Path(source or wheel).expanduser().absolute()
        if not given.exists():
            raise AnsibleActionFail(f"{given} does not exist on the control node. Check common_source or common_wheel.")
        path = _build(given) if source else given
        return {"path": str(path), "release": f"{path.name.split('-')[1]}-{_digest(path.read_bytes())}"}


def _build(source: Path) -> Path:
    """Build once for all hosts, in the directory that Ansible deletes after the run."""
    out = Path(DEFAULT_LOCAL_TMP) / _digest(bytes(source))
    with out.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(out.glob("*.whl")):
            command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", out, source]
            if (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
                raise AnsibleActionFail(f"Cannot build a wheel from {source}: {done.stderr}")
    return next(out.glob("*.whl"))


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:8]

"""The action ``fleetfed.fleet.operator``: runs a `fleetfed` command on the control node, as the fleet's operator."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase


class ActionModule(ActionBase):
    """Takes ``argv``, and optionally ``creates``: a file whose existence skips the command."""

    def run(self, tmp: None = None, task_vars: Any = None) -> dict[str, Any]:
        """Return the exit code as ``rc`` and the output as ``json``. Check mode runs nothing."""
        if os.path.exists(self._task.args.get("creates", "")) or self._task.check_mode:
            return {"skipped": True, "rc": 0, "json": {}}
        program = shutil.which("fleetfed", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        if program is None:
            raise AnsibleActionFail("The control node lacks `fleetfed`. Install the extra `coordinator` with Ansible.")
        directory = Path(self._templar.template(task_vars["operator_directory"])).expanduser()
        if not directory.is_dir():
            raise AnsibleActionFail(
                f"{directory} has no fleet. Run the playbook site with the hub first, or correct operator_directory."
            )
        done = subprocess.run(
            [program, *map(str, self._task.args["argv"]), "--json"],
            cwd=directory,
            env=os.environ | {"FLEETFED_CONFIG": "operator.toml"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        answer = json.loads(done.stdout or "{}")
        return {
            "changed": answer.get("changed", True),
            "failed": done.returncode != 0,
            "msg": answer.get("detail") or done.stderr,
            "rc": done.returncode,
            "json": answer,
        }

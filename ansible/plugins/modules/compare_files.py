"""The module ``fleetfed.fleet.compare_files``. It runs on a host, whose Python may be older than FleetFed's."""

from __future__ import annotations

import grp
import hashlib
import os
import pwd
import stat

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: compare_files
short_description: Tells whether files and directories are as expected
description: It needs one SSH call, whereas C(copy) needs five for each file that is unchanged. It changes nothing.
author: FleetFed
options:
  files:
    description: Each has a C(path), and maybe C(owner), C(group) and C(mode). One without C(sha256) is a directory.
    type: list
    elements: dict
    required: true
"""
RETURN = """
is_intact:
  description: Whether all of them are as expected.
  type: bool
  returned: always
"""
_CHUNK_BYTES = 1 << 20


def is_as_expected(expected: dict[str, str]) -> bool:
    """Compare one file or directory. A symlink never matches."""
    try:
        status = os.lstat(expected["path"])
        is_right_kind = stat.S_ISREG if "sha256" in expected else stat.S_ISDIR
        if not is_right_kind(status.st_mode):
            return False
        found = {
            "path": expected["path"],
            "owner": pwd.getpwuid(status.st_uid).pw_name,
            "group": grp.getgrgid(status.st_gid).gr_name,
            "mode": f"{stat.S_IMODE(status.st_mode):04o}",
        }
        if "sha256" in expected:
            found["sha256"] = _sha256(expected["path"])
    except (OSError, KeyError):
        return False
    return expected.items() <= found.items()


def _sha256(path: str) -> str:
    digest = hashlib.sha256()
    # A service owns some of these files, and could replace one with a symlink or a pipe at any moment.
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()


def main() -> None:
    """Ansible's entry point."""
    module = AnsibleModule({"files": {"type": "list", "elements": "dict", "required": True}}, supports_check_mode=True)
    module.exit_json(changed=False, is_intact=all(map(is_as_expected, module.params["files"])))


if __name__ == "__main__":
    main()

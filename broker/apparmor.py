"""Let Mosquitto use the broker's directory and port on systems that confine it with AppArmor, such as Ubuntu 26.04."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic

PROFILES_DIRECTORY: Final = Path("/etc/apparmor.d")
# The Debian package's postrm script duplicates the next three values, because it runs after this module is removed.
_PROFILE_NAMES: Final = ("mosquitto", "usr.sbin.mosquitto")
_MARKER_COMMENT: Final = "# FleetFed added the next line."
_RELOAD_OPTIONS: Final = ("--replace", "--skip-read-cache", "--write-cache")
_LOW_PORT_RULE: Final = "capability net_bind_service,"


def rule_for(directory: Path) -> str:
    """Return the rule that allows reading a directory's files, and nothing else."""
    # AppArmor sees a path after its symlinks are resolved.
    path = os.fsencode(directory.resolve())
    escaped = re.sub(rb"[^\w./-]", lambda match: b"\\x%02x" % ord(match[0]), path)
    return f"{escaped.decode()}/** r,"


def advice(directory: Path, *, low_port: bool = False) -> str:
    """Return instructions for doing what `allow` does manually; empty if the machine has no profile for Mosquitto."""
    profiles = _profiles()
    if not profiles:
        return ""
    profile = profiles[0]
    line = " ".join(_rules(directory, low_port=low_port))
    return (
        f"If AppArmor denies access, add the line `{line}` to {_local_additions_path(profile)}, "
        f"and run `sudo apparmor_parser --replace {profile}`"
    )


def allow(directory: Path, *, low_port: bool = False) -> None:
    """Add the rule for a directory to each profile that lacks it, and reload that profile. This needs root.

    With ``low_port``, also let Mosquitto use the capability to listen on such a port, if its process has it.

    Raises:
        ConfigError: A profile does not include a file of local additions, or cannot be reloaded.
        OSError: The rule cannot be written.
    """
    for profile in _profiles():
        additions = f"<local/{profile.name}>"
        if additions.encode() not in profile.read_bytes():
            raise ConfigError(f"{profile} lacks the line `include if exists {additions}`")
        path = _local_additions_path(profile).resolve()
        has_changed = False
        for rule in _rules(directory, low_port=low_port):
            has_changed |= _add_rule(path, rule)
        if has_changed:
            _reload(profile)


def _rules(directory: Path, *, low_port: bool) -> list[str]:
    rules = [rule_for(directory)]
    if low_port:
        rules.append(_LOW_PORT_RULE)
    return rules


def _profiles() -> list[Path]:
    return [PROFILES_DIRECTORY / name for name in _PROFILE_NAMES if os.path.isfile(PROFILES_DIRECTORY / name)]


def _local_additions_path(profile: Path) -> Path:
    return profile.parent / "local" / profile.name


def _add_rule(path: Path, rule: str) -> bool:
    """Append a rule to a file of local additions unless it is already there; return whether the file changed."""
    text = b""
    mode = 0o644
    if path.exists():
        text = path.read_bytes()
        mode = stat.S_IMODE(path.stat().st_mode)
    if rule.encode() in map(bytes.strip, text.splitlines()):
        return False
    if text and not text.endswith(b"\n"):
        text += b"\n"
    write_atomic(path, text, f"{_MARKER_COMMENT}\n{rule}\n".encode(), mode=mode)
    return True


def _reload(profile: Path) -> None:
    parser = shutil.which("apparmor_parser") or shutil.which("apparmor_parser", path="/usr/sbin:/sbin")
    is_disabled = os.path.lexists(profile.parent / "disable" / profile.name)
    if parser is None or is_disabled:
        # The profile is not loaded, so there is nothing to reload.
        return
    process = subprocess.run(
        [parser, *_RELOAD_OPTIONS, profile], capture_output=True, text=True, errors="replace", check=False
    )
    if process.returncode:
        raise ConfigError(f"apparmor_parser did not reload {profile}: {' '.join(process.stderr.split()).rstrip('.')}")

"""Run `sudo fleetfed-device status` or `check` in the device's sandbox, because its settings can load code."""

from __future__ import annotations

import sys

from fleetfed.cli import exits
from fleetfed.cli.join import systemd, trial
from fleetfed.shared import config
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import console


@console.exit_quietly
def main(arguments: list[str]) -> int:
    """Run `fleetfed-device` with these arguments, and print its output; return its exit code."""
    device = systemd.local_service("device")
    command = [sys.executable, "-P", "-m", "fleetfed.device", *arguments, f"--config={device.config_file}"]
    try:
        systemd.require_root()
        result = trial.run_in_sandbox(device, config.read(device.settings_file), command, read_errors=True)
    except (FleetFedError, OSError) as error:
        return exits.report(error, as_json=False)
    console.print_lines(*result.output.decode(errors="replace").splitlines())
    console.print_lines(*result.errors.decode(errors="replace").splitlines(), file=sys.stderr)
    if result.status and not (result.output or result.errors):
        console.print_error("fleetfed-device", result.ending)
    return result.status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

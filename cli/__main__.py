"""The console script ``fleetfed``, and ``python -m fleetfed.cli``."""

from __future__ import annotations

import sys

from fleetfed.shared.system import extras


def main() -> None:
    """Run the operator's command line and exit with its code."""
    if sys.argv[1:2] == ["join"]:
        # Devices and gateways have none of the other commands' libraries.
        from fleetfed.cli.join import command

        sys.exit(command.main(sys.argv[2:]))
    with extras.run_program("fleetfed", "coordinator"):
        from fleetfed.cli.app import main as run

        run()


if __name__ == "__main__":
    main()

"""The console script ``fleetfed``, and ``python -m fleetfed.cli``."""

from __future__ import annotations

import importlib.util
import sys
import warnings
from typing import Final

from fleetfed.shared.system import extras, layout
from fleetfed.shared.version import VERSION

_MEMBER_HELP: Final = """\
usage: fleetfed join [INVITATION] [options]

See `fleetfed join --help`, and `fleetfed-device --help` or `fleetfed-gateway --help`.
For the operator's commands, {install}."""


def main() -> None:
    """Run the operator's command line and exit with its code."""
    if sys.argv[1:2] == ["join"]:
        # Bypass click: the libraries of the other commands are not installed on devices and gateways.
        from fleetfed.cli.join import command

        sys.exit(command.main(sys.argv[2:]))
    if sys.argv[1:] == ["--version"]:
        print(f"fleetfed, version {VERSION}")
        return
    if sys.argv[1:] in ([], ["-h"], ["--help"]) and importlib.util.find_spec("click") is None:
        print(_MEMBER_HELP.format(install=extras.how_to_install("coordinator")))
        return
    with extras.run_program("fleetfed", _needed_extra()):
        from fleetfed.cli.app import main as run

        # Python's default warning format adds a line of source code, which is of no use to the command's user.
        warnings.formatwarning = lambda message, *_, **__: f"Warning: {message}\n"
        run()


def _needed_extra() -> str:
    # The extra `demo` includes `coordinator`, but has no Debian package. A packaged machine needs fleetfed-server.
    if sys.argv[1:2] in (["demo"], ["quickstart"], ["bench"]) and not layout.is_packaged():
        return "demo"
    return "coordinator"


if __name__ == "__main__":
    main()

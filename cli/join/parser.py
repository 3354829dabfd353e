"""The options of `fleetfed join`."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Final

from fleetfed.cli.join.services import SERVICE_KINDS
from fleetfed.shared.system.plugins import with_absolute_file

INVITATION_VARIABLE: Final = "FLEETFED_INVITATION"
_DESCRIPTION: Final = """\
Make this machine a member of a fleet.

The command writes the keys and the configuration, installs and starts the systemd services,
and waits until they are connected. A device then tries each of its jobs. It is safe to
repeat. Without an invitation, it applies changed settings to the services that have joined."""
_EPILOG: Final = """\
examples:
  sudo fleetfed join hub.invitation
  sudo fleetfed join INVITATION --data /srv/data/examples.npz
  sudo fleetfed join --set device.data.scale=0.0625
  fleetfed join north.invitation --dir north --run

exit codes:
  0 connected   1 not connected, a failed trial, or rolled back   2 invalid invitation or settings
  3 corrupt files   4 the hub did not answer"""


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="fleetfed join",
        usage="%(prog)s [INVITATION] [options]",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "invitation",
        nargs="?",
        metavar="INVITATION",
        help=f"its text, a file, or - for stdin (default: ${INVITATION_VARIABLE})",
    )
    add("--set", action="append", default=[], metavar="SERVICE.KEY=VALUE", help="change a setting; repeatable")
    add("--settings", type=Path, metavar="FILE", help="replace your settings with this TOML file's [SERVICE] tables")
    add("--dir", type=Path, help="write below this directory, and install no systemd service")
    add("--run", action="store_true", help="with --dir: run the services in the foreground")
    add("--only", action="append", choices=SERVICE_KINDS, metavar="SERVICE", help="limit to this service; repeatable")
    add("--check", action="store_true", help="change nothing, and exit with 0 only if the services are healthy")
    add("--prepare", action="store_true", help="with --only: check the settings and this machine before an invitation")
    add("--alive", action="store_true", help="as --check, but the services need only run, even without a connection")
    add("--timeout", type=float, default=120.0, metavar="SECONDS", help="time to wait for a connection (default: 120)")
    add("--soak", type=float, default=0.0, metavar="SECONDS", help="then check the services again after this time")
    add(
        "--upgrade-from",
        type=Path,
        metavar="PROGRAM",
        help="the old release's `fleetfed`; return to it if it passes a check that this release fails",
    )
    add("--start", action="store_true", help="only start the services that have joined, and do not wait")
    add("--boot", action="store_true", help="for fleetfed.service: as --start, and a prepared disk image joins")
    add("--json", action="store_true", help="print JSON")
    add = parser.add_argument_group("devices").add_argument
    add("--data", type=Path, metavar="PATH", help="the file or directory with the training data")
    add(
        "--processing",
        type=lambda reference: f"device.data.processing={with_absolute_file(reference)}",
        action="append",
        dest="set",
        metavar="FILE.py:FUNCTION",
        help="the application's preprocessing, as a function (x, y) -> (x, y); the file must stay on this machine",
    )
    add("--first-boot", action="store_true", help="prepare a disk image: each copy joins when it boots")
    add("--replace", action="store_true", help="get a new identity, after a revocation or on a copied disk")
    add("--hardware", default="", metavar="NAME", help="unique name of this board (default: from its serial number)")
    add(
        "--no-name",
        action="append_const",
        dest="set",
        const="device.share_name=false",
        help="do not show operators this board's name (--hardware, or else the host name)",
    )
    add("--tpm", action="store_true", help="seal the signing key to this machine's TPM 2.0")
    add("--request", type=Path, metavar="FILE", help="without access to the hub: write the request to this file")
    add("--response", type=Path, metavar="FILE", help="read the output of `fleetfed enroller sign` from this file")
    add = parser.add_argument_group("servers").add_argument
    add("--one-host", action="store_true", help="allow the coordinator on the host of the hub or a gateway")
    add("--standby", action=argparse.BooleanOptionalAction, help="wait until no other coordinator uses the database")
    return parser

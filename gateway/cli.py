"""The command line ``fleetfed-gateway``: run a gateway, or show its status."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from fleetfed.gateway.config import GatewayConfig, load
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, NotReadyError, StorageError, UnreadableStateError
from fleetfed.shared.node.service import STATUS_FILE, Service, run_program
from fleetfed.shared.system import console, health
from fleetfed.shared.system.files import reject_root
from fleetfed.shared.system.logs import LOG_FORMATS, LOG_LEVELS, configure_logging
from fleetfed.shared.system.on_demand import DEFAULT_WAIT_FOR_SERVICES_SECONDS, WAIT_HELP
from fleetfed.shared.system.suggestions import SuggestingParser
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.topics import MemberKind, SiteTopics, Verb

if TYPE_CHECKING:
    from fleetfed.gateway.parent_finder import ParentFinder

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_BAD_CONFIG: Final = 2
EXIT_BAD_STORAGE: Final = 3

REPLACEABLE_FILES: Final = ("journal.db*", "relay", "plan.bin", "decisions.bin")
"""The state files that a gateway can start without."""

_PROGRAM_NAME: Final = "fleetfed-gateway"
_HELP_EPILOG: Final = """\
example:
  fleetfed-gateway run --config gateway.toml
  fleetfed-gateway status --config gateway.toml --json
  fleetfed-gateway status --config gateway.toml --healthy

exit codes:
  0 clean shutdown   1 failure   2 configuration error   3 the state directory is corrupt or the disk is full
"""


@console.exit_quietly
def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line; return the exit code."""
    arguments = make_parser().parse_args(argv)
    try:
        if arguments.command == "status":
            reject_root(arguments.config.absolute().parent, f"use the settings in {arguments.config}")
            return _show_status(load(arguments.config).state / STATUS_FILE, arguments)
        _run(arguments)
    except NotReadyError as error:
        console.print_error(_PROGRAM_NAME, error)
        return EXIT_FAILED
    except (ConfigError, StorageError) as error:
        console.print_error(_PROGRAM_NAME, error)
        return EXIT_BAD_CONFIG if isinstance(error, ConfigError) else EXIT_BAD_STORAGE
    return EXIT_OK


def _run(arguments: argparse.Namespace) -> None:
    # Imported late, so that `--help` and `status` start without TLS and HTTP.
    from fleetfed.gateway.parent_finder import ParentFinder

    finder = ParentFinder(arguments.config)
    config = finder.config
    log_format = arguments.log_format or config.log_format
    configure_logging("gateway", arguments.log_level or config.log_level, log_format=log_format)
    wait = arguments.wait if arguments.once else None
    run_program(
        config.state,
        lambda: make_gateway(finder.config, finder).once(wait),
        replaceable=REPLACEABLE_FILES,
        make_waiting=None if arguments.once else lambda error: _make_waiting_service(finder.config, error),
    )


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = SuggestingParser(
        prog=_PROGRAM_NAME,
        description="Aggregate the model updates of one site, and forward their sum toward the coordinator.",
        epilog=_HELP_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    run = commands.add_parser("run", help="run until SIGTERM or SIGINT")
    run.add_argument(
        "--once", action="store_true", help="finish the pending work, then exit (for timers and batch jobs)"
    )
    run.add_argument(
        "--wait",
        type=float,
        default=DEFAULT_WAIT_FOR_SERVICES_SECONDS,
        metavar="SECONDS",
        help=f"with --once: {WAIT_HELP} (default: {DEFAULT_WAIT_FOR_SERVICES_SECONDS:g})",
    )
    run.add_argument("--log-level", choices=LOG_LEVELS, help="override log_level in the configuration file")
    run.add_argument("--log-format", choices=LOG_FORMATS, help="override log_format in the configuration file")
    status = commands.add_parser("status", help="show the status that the gateway last wrote")
    status.add_argument("--json", action="store_true", help="print JSON")
    status.add_argument(
        "--healthy",
        action="store_true",
        help="exit with 0 if running and connected; otherwise print the reason and exit with 1",
    )
    for command in (run, status):
        command.add_argument("--config", type=Path, required=True, metavar="FILE", help="path to gateway.toml")
    return parser


def _show_status(path: Path, arguments: argparse.Namespace) -> int:
    reject_root(path.parent, f"read the status in {path.parent}")
    if arguments.healthy:
        return health.report(lambda: health.read(path), now=unix_ms())
    status = health.read(path)
    if arguments.json:
        print(console.to_json(status, indent=2, sort_keys=True))
    else:
        console.print_lines(*health.lines(status))
    return EXIT_OK


def make_gateway(config: GatewayConfig, parent_finder: ParentFinder | None = None) -> Service:
    """Load the identity and create the gateway. Call this on its event loop."""
    # Imported late, so that `--help` and `status` start without the MQTT client.
    from fleetfed.gateway.runtime import Gateway

    return Gateway(config, Identity.load(config.identity, role=Role.GATEWAY), parent_finder=parent_finder)


def _make_waiting_service(config: GatewayConfig, error: UnreadableStateError) -> Service:
    from fleetfed.shared.node.task_follower import stored_tasks
    from fleetfed.shared.node.waiting import Uplink, WaitingService

    identity = Identity.load(config.identity, role=Role.GATEWAY)
    certificate = identity.certificate
    broker = config.upstream.broker or config.broker
    uplink = Uplink(
        broker.connection(client_id=certificate.id, identity=config.identity),
        SiteTopics(certificate.fleet, config.upstream.site).up(MemberKind.GATEWAY, certificate.id, Verb.STATE),
        ("", *stored_tasks(config.state)),
    )
    return WaitingService(error, identity, config.state, config.monitoring, uplink)

"""The ``run`` and ``status`` commands of the gateway."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Generic, Protocol, TypeVar

from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, NotReadyError, StorageError
from fleetfed.shared.system import console, health
from fleetfed.shared.system.logs import FORMATS, LEVELS, LogFormat, configure_logging
from fleetfed.shared.system.on_demand import WAIT, WAIT_HELP
from fleetfed.shared.system.service import STATUS_FILE, Service, run_program

OK: Final = 0
FAILED: Final = 1
BAD_CONFIG: Final = 2
BAD_STORAGE: Final = 3

_EXIT_CODES: Final = """
exit codes:
  0 clean shutdown   1 failure   2 configuration error   3 the state directory is corrupt or the disk is full
"""


class ServiceConfig(Protocol):
    """The settings that every service has."""

    @property
    def state(self) -> Path:
        """The directory of durable state."""

    @property
    def log_level(self) -> str:
        """The level of the log on stderr."""

    @property
    def log_format(self) -> LogFormat:
        """The format of the log on stderr."""


C = TypeVar("C", bound=ServiceConfig)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceCommands(Generic[C]):
    """The command line of one service.

    Attributes:
        role: the service's role. It is called ``fleetfed-ROLE``, and its configuration is ``ROLE.toml``.
        description: the service's description for ``--help``.
        examples: command lines and other text at the end of ``--help``.
        load: reads the settings.
        make: creates the service; called on its event loop.
        replaceable: as for `fleetfed.shared.system.state_directory.check_format`.
    """

    role: str
    description: str
    examples: str
    load: Callable[[Path], C]
    make: Callable[[C], Service]
    replaceable: tuple[str, ...]

    def main(self, argv: Sequence[str] | None = None) -> int:
        """Run the command line; return the exit code."""
        arguments = self.parser().parse_args(argv)
        try:
            config = self.load(arguments.config)
            if arguments.command == "status":
                return self._status(config.state / STATUS_FILE, arguments)
            log_format = arguments.log_format or config.log_format
            configure_logging(self.role, arguments.log_level or config.log_level, log_format=log_format)
            wait = arguments.wait if arguments.once else None
            run_program(config.state, lambda: self.make(config).once(wait), replaceable=self.replaceable)
        except NotReadyError as error:
            console.print_error(f"fleetfed-{self.role}", error)
            return FAILED
        except (ConfigError, StorageError) as error:
            console.print_error(f"fleetfed-{self.role}", error)
            return BAD_CONFIG if isinstance(error, ConfigError) else BAD_STORAGE
        return OK

    def parser(self) -> argparse.ArgumentParser:
        """Return the parser of the command line."""
        parser = argparse.ArgumentParser(
            prog=f"fleetfed-{self.role}",
            description=self.description,
            epilog=self.examples + _EXIT_CODES,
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
            default=WAIT,
            metavar="SECONDS",
            help=f"with --once: {WAIT_HELP} (default: {WAIT:g})",
        )
        run.add_argument("--log-level", choices=LEVELS, help="override log_level in the configuration file")
        run.add_argument("--log-format", choices=FORMATS, help="override log_format in the configuration file")
        status = commands.add_parser("status", help=f"show the status that the {self.role} last wrote")
        status.add_argument("--json", action="store_true", help="print JSON")
        status.add_argument(
            "--healthy",
            action="store_true",
            help="exit with 0 if running and connected; otherwise print the reason and exit with 1",
        )
        for command in (run, status):
            command.add_argument("--config", type=Path, required=True, metavar="FILE", help=f"path to {self.role}.toml")
        return parser

    def _status(self, path: Path, arguments: argparse.Namespace) -> int:
        if arguments.healthy:
            return health.report(lambda: health.read(path), now=unix_ms())
        status = health.read(path)
        if arguments.json:
            print(console.to_json(status, indent=2, sort_keys=True))
        else:
            console.print_lines(*health.lines(status))
        return OK

"""The root command: loads command groups on demand, and turns each failure into one message and an exit code."""

from __future__ import annotations

import importlib
import logging
import sys
from collections.abc import Sequence
from typing import Final

import click

from fleetfed.cli import exits, output
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import console, suggestions
from fleetfed.shared.system.logs import TextFormatter
from fleetfed.shared.version import VERSION

_HELP_SECTIONS: Final = {
    "Try": {
        "demo": (".demo:demo", "Run a complete fleet on this machine and watch it learn."),
        "backtest": (".backtest:backtest", "Show which alarms your old sensor logs would have raised."),
        "quickstart": (".quickstart:quickstart", "Train your own model on your own data in a local fleet."),
        "simulate": (".simulate:simulate", "Train a model in a fleet of simulated devices."),
        "bench": (".bench:bench", "Reproduce a paper's experiments in a simulated fleet."),
    },
    "Set up": {
        "init": (".init.command:init", "Create a fleet, on this machine or on two servers."),
        "invite": (".members.invite:invite", "Invite a device, a site's gateway or an operator."),
        "join": (".app:join", "Make this machine a member, with an invitation."),
        "members": (".members.command:members", "List every identity, connected or not."),
        "move": (".members.command:move", "Move devices to another site."),
        "revoke": (".members.command:revoke", "Remove members, or cancel invitations."),
    },
    "Train": {
        "model": (".model.command:model", "Build, publish and roll back models."),
        "data": (".data:data", "Describe the devices' data without collecting it."),
        "round": (".round:round_", "Start, stop and watch rounds."),
        "release": (".release:release", "Control which model version applications use."),
        "task": (".task:task", "Train several models in one fleet."),
        "privacy": (".privacy:privacy", "Plan and explain differential privacy."),
        "report": (".report:report", "Report the costs and accuracy gains of rounds."),
        "track": (".track:track", "Mirror rounds and releases into MLflow."),
    },
    "Operate": {
        "dashboard": (".dashboard:dashboard", "Open the fleet dashboard in a browser."),
        "fleet": (".members.fleet:fleet", "Inspect gateways and devices, and exclude devices."),
        "audit": (".audit:audit", "Show and verify the audit log."),
        "keys": (".keys.command:keys", "Manage the fleet's keys and policy."),
        "coordinator": (".coordinator:coordinator", "Run, back up and restore the coordinator."),
        "enroller": (".enroller:enroller_", "Run and maintain the hub's enrollment service."),
        "broker": (".broker:broker", "Run the embedded broker, or configure an external one."),
    },
}
"""Each command's module and description, so that `fleetfed --help` need not import the modules."""
_COMMANDS: Final = {name: command for section in _HELP_SECTIONS.values() for name, command in section.items()}
_MISPLACED_COMMANDS: Final = {
    "status": "round status",
    "start": "round start",
    "pause": "round pause",
    "resume": "round resume",
    "watch": "round watch",
    "devices": "fleet devices",
    "export": "model export",
}
"""Subcommands that users are likely to type without their group."""


class _LazyGroup(click.Group):
    """Command group that imports a subcommand on use, so that it loads only the libraries that it needs."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        del ctx
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        del ctx
        if cmd_name not in _COMMANDS:
            return None
        module, _, name = _COMMANDS[cmd_name][0].partition(":")
        command = getattr(importlib.import_module(module, __package__), name)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        # Click makes suggestions in the other groups, but only among commands that are already imported.
        typed = args[0]
        if typed not in _COMMANDS and not ctx.resilient_parsing:
            match = suggestions.closest(typed, [*_COMMANDS, *_MISPLACED_COMMANDS])
            if match is not None:
                command = _MISPLACED_COMMANDS.get(match, match)
                ctx.fail(f"No such command {typed!r}. Did you mean 'fleetfed {command}'?")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        del ctx
        width = max(map(len, _COMMANDS))
        for title, commands in _HELP_SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in commands.items()])


@click.command(
    add_help_option=False,
    context_settings={"ignore_unknown_options": True},
    epilog=output.example("fleetfed join hub.invitation"),
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[INVITATION]")
def join(arguments: tuple[str, ...]) -> int:
    """Make this machine a member of a fleet. `fleetfed join --help` lists the options."""
    from fleetfed.cli.join import command

    return command.main(arguments)


@click.command(
    cls=_LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog=output.example("fleetfed demo --devices 10 --gateways 2")
    + "\n\nTo add a device, run `fleetfed invite device` here, and the line that it prints on the device."
    + "\n\nExit codes: 0 success, 1 failure, 2 invalid option or configuration, 3 unusable store, 4 no answer, 5 "
    "rejected.",
)
@click.version_option(VERSION, prog_name="fleetfed")
@click.option("-v", "--verbose", is_flag=True, help="Write debug messages to stderr.")
def cli(verbose: bool) -> None:
    """Federated learning for fleets of IoT devices."""
    handler = logging.StreamHandler()
    handler.setFormatter(TextFormatter("%(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.DEBUG if verbose else logging.WARNING, handlers=[handler])


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit the process; the package's docstring lists the exit codes."""
    sys.exit(run(arguments))


@console.exit_quietly
def run(arguments: Sequence[str] | None = None, *, command: click.Command = cli) -> int:
    """Run a command line; return the exit code."""
    stdout = sys.stdout
    try:
        result = command.main(args=arguments, prog_name="fleetfed", standalone_mode=False)
    except click.exceptions.Exit as error:
        return error.exit_code
    except click.ClickException as error:
        if output.json_wanted(arguments):
            output.print_json({"error": "usage", "detail": error.format_message()})
        else:
            error.show()
        return exits.CONFIG if isinstance(error, click.UsageError | click.FileError) else exits.FAILED
    except (click.Abort, KeyboardInterrupt):
        print("interrupted", file=sys.stderr)
        return exits.INTERRUPTED
    except BrokenPipeError:
        raise
    except SystemExit:
        # click replaces stdout and exits if the reader of the output has closed it.
        if sys.stdout is not stdout:
            raise BrokenPipeError from None
        raise
    except (FleetFedError, OSError) as error:
        return exits.report(error, as_json=output.json_wanted(arguments))
    return result if isinstance(result, int) else 0

"""The options of `fleetfed init`, and what it tells the operator to do next."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from fleetfed.cli import output
from fleetfed.cli.init.here import LocalSetup
from fleetfed.cli.init.new_fleet import NewFleet, write_operator_file
from fleetfed.cli.init.sudo import as_operator, sudo_user
from fleetfed.cli.keys.command import key_options
from fleetfed.cli.keys.policy import warn_of_plain_rounds
from fleetfed.cli.options.servers import (
    EXISTING_FILE,
    broker_address,
    coordinator_options,
    host_name,
    hub_options,
    read_inputs,
    require_new,
)
from fleetfed.cloud_coordinator.authority import invitations
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.operator_file import find_operator_file

_DIRECTORY_TYPE = click.Path(path_type=Path, file_okay=False)
_TWO_SERVERS_MESSAGE = """\
Created the fleet {fleet}. Its keys are in {keys}: back them up.

Set up the hub. Members must reach its TCP {ports}:
  ssh {hub} sudo fleetfed join - < {hub_file}
Set up the coordinator on another host:
  ssh HOST sudo fleetfed join - < {coordinator_file}
Delete both files, because they contain private keys. Then continue with:"""
_ONE_MACHINE_MESSAGE = """
The fleet {fleet} runs on this machine, and starts again after a reboot. Its keys are in {keys}: back them up.
Other devices must reach this machine as {hub}, on TCP {ports}."""
_TOO_FEW_DEVICES_MESSAGE = """\
Updates are masked, so no round opens until {cohort} devices have joined.
A fleet of one needs --minimum-cohort 1: see "Start again" in docs/how-to/one-machine.md."""
_DETECTOR_MESSAGE = """\
  mosquitto_sub -t 'fleetfed/#' -v   # at the sensors' broker

The detector needs no rounds. A machine gets scores as soon as it has enough readings."""
_NO_VALIDATION_MESSAGE = """
This fleet has no validation set (--validation). Devices compare each release candidate with the active release.
Only a validation set protects releases from an attacker or wrong labels that devices miss,
or under differential privacy."""


@click.command(
    epilog=output.example(
        "fleetfed init acme --hub hub.example.org --model digits",
        "sudo fleetfed init acme --model pumps.toml --here --settings topics.toml --minimum-cohort 1",
    )
)
@click.argument("name", metavar="FLEET")
@coordinator_options
@click.option(
    "--here", is_flag=True, help="Run the hub and the coordinator on this machine. --hub defaults to its name."
)
@click.option(
    "--data", type=click.Path(path_type=Path), help="With --here: also run a device, with this training data."
)
@click.option(
    "--settings", type=EXISTING_FILE, help="With --here: also run a device, with this file for `fleetfed join`."
)
@hub_options(required=False)
@click.option("--site", default="main", show_default=True, help="Site whose gateway runs on the hub; empty for none.")
@key_options
@click.option(
    "--dir",
    "directory",
    type=_DIRECTORY_TYPE,
    help="Directory for keys/ and operator.toml.  [default: ~/.config/fleetfed]",
)
@click.option("--out", type=_DIRECTORY_TYPE, help="Directory for the invitations.  [default: this one]")
@output.json_option
def init(
    name: str,
    model: str,
    batch_size: int | None,
    validation: Path | None,
    encoding: str,
    processing: str,
    here: bool,
    data: Path | None,
    settings: Path | None,
    hosts: tuple[str, ...],
    port: int,
    broker_port: int,
    broker: str,
    site: str,
    directory: Path | None,
    out: Path | None,
    as_json: bool,
    **key_settings: Any,
) -> None:
    """Create a fleet, on this machine or on two servers.

    The hub runs the MQTT broker, the enrollment service and the first site's gateway. The coordinator runs the rounds.
    Whoever controls both can read individual updates.

    With --here, both become services on this machine. That needs sudo, and is safe to repeat after a failure.
    Otherwise, the command prints what to run on each server.
    """
    if not here and not hosts:
        raise click.UsageError("specify the hub's name with --hub HOST, or use this machine with --here")
    if here and out:
        raise click.UsageError("--here writes no invitations, so it cannot be combined with --out")
    if (data or settings) and not (here and site):
        raise click.UsageError("--data and --settings add a device on this machine, so they need --here and a --site")
    if processing and not (validation or data or settings):
        raise click.UsageError("--processing applies to --validation and --data. Devices get it from `fleetfed join`")
    fleet = NewFleet(
        name=name,
        hosts=hosts or (host_name(socket.gethostname()),),
        port=port,
        broker=broker_address(broker, broker_port),
        site=site,
        model=model,
        batch_size=batch_size,
        validation=validation,
        encoding=encoding,
        processing=processing,
        directory=directory,
        key_settings=key_settings,
    )
    if here:
        setup = LocalSetup(fleet=fleet, data=data, settings=settings, as_json=as_json)
        inputs = setup.run()
        with as_operator():
            _report_setup(setup, needs_rounds=_needs_rounds(inputs))
    else:
        _invite_servers(fleet, out or Path(), as_json)


def _report_setup(setup: LocalSetup, *, needs_rounds: bool) -> None:
    fleet = setup.fleet
    if setup.as_json:
        output.print_json(_fleet_locations(fleet) | {"services": setup.services})
        return
    print(_ONE_MACHINE_MESSAGE.format(**_fleet_locations(fleet), hub=fleet.hosts[0], ports=_describe_ports(fleet)))
    cohort = fleet.key_settings["minimum_cohort"]
    if cohort > 1 and needs_rounds:
        print(_TOO_FEW_DEVICES_MESSAGE.format(cohort=cohort))
    print("\nNext, without sudo:" if sudo_user() else "\nNext:")
    devices_needed = cohort if needs_rounds else 1
    _print_next_commands(fleet, missing_devices=devices_needed - int(setup.has_device), needs_rounds=needs_rounds)


def _invite_servers(fleet: NewFleet, out: Path, as_json: bool) -> None:
    operator_file = require_new(fleet.operator_file(), "--dir")
    files = {name: require_new(out / f"{name}.invitation", "--out") for name in ("hub", "coordinator")}
    inputs = read_inputs(
        fleet.model, fleet.validation, batch_size=fleet.batch_size, encoding=fleet.encoding, processing=fleet.processing
    )
    keyring = fleet.create_keys(operator_file.with_name("keys"), inputs)
    coordinator, _, *hub = keyring.members
    invitations.write_invitation(keyring, hub, files["hub"], now=unix_ms())
    invitations.write_invitation(keyring, [coordinator], files["coordinator"], now=unix_ms(), inputs=inputs)
    write_operator_file(keyring, operator_file)
    warn_of_plain_rounds(owners_of(keyring).policy)
    if as_json:
        output.print_json(_fleet_locations(fleet) | {"invitations": files})
        return
    quoted = {f"{name}_file": shlex.quote(str(path)) for name, path in files.items()}
    print(
        _TWO_SERVERS_MESSAGE.format(
            **_fleet_locations(fleet), **quoted, hub=fleet.hosts[0], ports=_describe_ports(fleet)
        )
    )
    _print_next_commands(
        fleet, missing_devices=fleet.key_settings["minimum_cohort"], needs_rounds=_needs_rounds(inputs)
    )


def _fleet_locations(fleet: NewFleet) -> dict[str, object]:
    operator_file = fleet.operator_file()
    return {"fleet": fleet.name, "keys": operator_file.with_name("keys"), "config": operator_file}


def _describe_ports(fleet: NewFleet) -> str:
    noun = "port" if len(fleet.hub_ports) == 1 else "ports"
    return f"{noun} {' and '.join(map(str, fleet.hub_ports.values()))}"


def _needs_rounds(inputs: Mapping[str, bytes]) -> bool:
    from fleetfed.shared.model.card import ModelCard

    return not ModelCard.decode(inputs["model.card"]).is_local_detector


def _print_next_commands(fleet: NewFleet, *, missing_devices: int, needs_rounds: bool) -> None:
    operator_file = fleet.operator_file()
    default_file = find_operator_file()
    if default_file is None or default_file.resolve() != operator_file.resolve():
        print(f"  export FLEETFED_CONFIG={shlex.quote(str(operator_file.absolute()))}")
    if missing_devices:
        print(f"  fleetfed invite device --count {missing_devices}")
    if not needs_rounds:
        print(_DETECTOR_MESSAGE)
        return
    print("  fleetfed round start --rounds 20")
    if fleet.validation is None:
        print(_NO_VALIDATION_MESSAGE)

"""`fleetfed init`: create a fleet's keys, its first operator, and the invitations of its two servers."""

from __future__ import annotations

import shlex
import tempfile
from pathlib import Path
from typing import Any

import click

from fleetfed.cli import output
from fleetfed.cli.keys import create_keys, key_options
from fleetfed.cli.server_options import broker_address, coordinator_options, hub_options, read_inputs, require_new
from fleetfed.cloud_coordinator.authority import invitations
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.operator_file import find_operator_file, user_operator_file
from fleetfed.shared.system.files import write_atomic

_DIRECTORY = click.Path(path_type=Path, file_okay=False)
_NEXT = """\
Created the fleet {fleet}. Its keys are in {keys}: back them up.

Set up the hub. Members must reach its TCP {ports}:
  ssh {hub} sudo fleetfed join - < {hub_file}
Set up the coordinator on another host:
  ssh HOST sudo fleetfed join - < {coordinator_file}
Delete both files, because they contain private keys. Then add devices, and train:
{export}  fleetfed invite device --count {cohort}
  fleetfed round start"""
_NO_VALIDATION = """
This fleet has no validation set (--validation). The devices' scores keep a collapsed model from being released.
Only a validation set protects releases from an attacker, or under differential privacy."""


@click.command(epilog=output.example("fleetfed init acme --hub hub.example.org --model digits"))
@click.argument("fleet")
@hub_options
@coordinator_options
@click.option("--site", default="main", show_default=True, help="Site whose gateway runs on the hub; empty for none.")
@key_options
@click.option(
    "--dir", "directory", type=_DIRECTORY, help="Directory for keys/ and operator.toml.  [default: ~/.config/fleetfed]"
)
@click.option("--out", type=_DIRECTORY, default=Path(), help="Directory for the invitations.  [default: this one]")
@output.json_option
def init(
    fleet: str,
    hosts: tuple[str, ...],
    port: int,
    broker_port: int,
    broker: str,
    model: str,
    validation: Path | None,
    site: str,
    directory: Path | None,
    out: Path,
    as_json: bool,
    **key_settings: Any,
) -> None:
    """Create a fleet, and print what to run on each server.

    A fleet has two servers. The hub runs the MQTT broker, the enrollment service and the first site's gateway. The
    coordinator has its own host, because one host with both could read single updates.
    """
    operator_file = user_operator_file() if directory is None else directory / "operator.toml"
    keys, now = operator_file.with_name("keys"), unix_ms()
    files = {name: out / f"{name}.invitation" for name in ("hub", "coordinator")}
    require_new(operator_file, "--dir")
    for path in files.values():
        require_new(path, "--out")
    gateways = [NewMember(id=f"g-{site}", role=MemberRole.GATEWAY, site=site).check()] if site else []
    address, inputs = broker_address(broker, broker_port), read_inputs(model, validation)

    def issue_servers(keyring: Keyring) -> None:
        invitations.issue_hub(keyring, hosts, port, address, now=now)
        keyring.issue(gateways, now=now)

    with tempfile.TemporaryDirectory() as temporary:
        for name, data in inputs.items():
            Path(temporary, name).write_bytes(data)
        keyring, _ = create_keys(keys, fleet, Path(temporary, next(iter(inputs))), more=issue_servers, **key_settings)
    coordinator, operator, *hub = keyring.members
    invitations.write_invitation(keyring, hub, files["hub"], now=now)
    invitations.write_invitation(keyring, [coordinator], files["coordinator"], now=now, inputs=inputs)
    settings = invitations.member_settings(operator, Network.load(keys))
    write_atomic(operator_file, toml_text.dumps(settings | {"identity": f"keys/identities/{operator.id}"}).encode())
    if as_json:
        output.print_json({"fleet": fleet, "keys": keys, "config": operator_file, "invitations": files})
        return
    is_found = (found := find_operator_file()) is not None and found.resolve() == operator_file.resolve()
    print(
        _NEXT.format(
            fleet=fleet,
            keys=keys,
            ports=f"port {port}" if broker else f"ports {port} and {broker_port}",
            hub=hosts[0],
            hub_file=shlex.quote(str(files["hub"])),
            coordinator_file=shlex.quote(str(files["coordinator"])),
            export="" if is_found else f"  export FLEETFED_CONFIG={shlex.quote(str(operator_file.absolute()))}\n",
            cohort=key_settings["minimum_cohort"],
        )
    )
    if validation is None:
        print(_NO_VALIDATION)

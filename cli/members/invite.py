"""`fleetfed invite`: create the invitation with which a machine joins the fleet."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from fleetfed.cli import exits, output
from fleetfed.cli.keys.policy import warn_of_plain_rounds
from fleetfed.cli.keys.trust import print_missing
from fleetfed.cli.members.command import carry_out, missing_keys_error, require_keyring
from fleetfed.cli.options import durations
from fleetfed.cli.options.common import combined, key_directory_option, operator_of_fleet
from fleetfed.cli.options.control import config_option
from fleetfed.cli.options.servers import (
    BROKER_PORT,
    EXISTING_FILE,
    broker_address,
    coordinator_options,
    host_name,
    hub_options,
    read_inputs,
    require_new,
)
from fleetfed.cloud_coordinator.authority import invitations
from fleetfed.cloud_coordinator.authority.enrollment.endorsement import EndorsedTpm
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.issued import IssuedIdentity
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of, update_trust
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.invite_checks import (
    check_hub_addresses,
    check_next_coordinator,
    check_site_address,
    check_upstream,
)
from fleetfed.sdk.client.revoke_plan import RevocationPlan, plan_revocation
from fleetfed.sdk.client.trust_exchange import deliver_sites
from fleetfed.shared.clock import DAY_MS, Milliseconds, unix_ms
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.errors import ConfigError, FleetFedError
from fleetfed.shared.node.hub_client import hub_address, hub_url
from fleetfed.shared.trust.admission import label_of
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.enrollment import PARTICIPATIONS_MARKING_BUDGET_SPENT
from fleetfed.shared.wire.hub import MAX_INVITATION_LIFETIME_MS, MAX_INVITATION_USES, ListEnrollments
from fleetfed.shared.wire.topics import CLOUD_SITE


def _parse_spent(text: str) -> int:
    if text != "all" and not text.isdecimal():
        raise click.BadParameter(f"{text!r}: expected a number of rounds or 'all'")
    return PARTICIPATIONS_MARKING_BUDGET_SPENT if text == "all" else min(int(text), PARTICIPATIONS_MARKING_BUDGET_SPENT)


_file_options = combined(
    click.option("--out", type=click.Path(path_type=Path, dir_okay=False), help="[default: NAME.invitation]"),
    config_option,
    key_directory_option,
    output.json_option,
)
_replace_option = click.option("--replace", is_flag=True, help="Revoke the current identity, whose keys may be lost.")


@click.group(epilog=output.example("fleetfed invite device", "fleetfed invite gateway --site north"))
def invite() -> None:
    """Invite a device, a site's gateway or an operator.

    Every invitation needs the key directory, so neither the hub nor an operator without it can create a member.
    Devices get a line, and generate their own keys. Other members get a file. `fleetfed revoke` cancels either.
    """


@invite.command(
    epilog=output.example("fleetfed invite device", "fleetfed invite device --site north --count 200 --valid-for 90d")
)
@click.option("--site", default="", help="The device's site.  [default: the only one]")
@click.option("--owner", default="", help="Person or organization responsible for the device.  [default: the site]")
@click.option(
    "--count", type=click.IntRange(1, MAX_INVITATION_USES), default=1, help="Number of devices that may use the line."
)
@click.option(
    "--valid-for",
    "expires",
    type=durations.milliseconds(max_days=MAX_INVITATION_LIFETIME_MS // DAY_MS),
    default="7d",
    show_default=True,
    metavar="DURATION",
    help="Validity, such as 30m, 12h or 90d.",
)
@click.option("--id", "name", default="", help="Device ID, starting with d-.  [default: derived from the device's key]")
@click.option(
    "--hub",
    "host",
    type=host_name,
    metavar="HOST",
    envvar="FLEETFED_HUB",
    show_envvar=True,
    help="Another of the hub's names, for the device to use.",
)
@click.option(
    "--spent",
    type=_parse_spent,
    metavar="ROUNDS|all",
    help="Participations that the privacy ledger starts with.  [default: all on known hardware, otherwise 0]",
)
@click.option(
    "--tpm-identity",
    "tpm",
    type=EXISTING_FILE,
    help="Encrypt the token for one TPM: the output of `fleetfed-device tpm`.",
)
@click.option(
    "--tpm-ca", type=EXISTING_FILE, help="The manufacturers' CA certificates, one of which must endorse the TPM."
)
@config_option
@key_directory_option
@output.json_option
def device(
    site: str,
    owner: str,
    count: int,
    expires: Milliseconds,
    name: str,
    host: str | None,
    spent: int | None,
    tpm: Path | None,
    tpm_ca: Path | None,
    config: Path,
    directory: Path,
    as_json: bool,
) -> None:
    """Print the command that makes a machine a device. It is shown only once."""
    if (tpm is None) != (tpm_ca is None) or (tpm and count > 1):
        raise click.UsageError("--tpm-identity and --tpm-ca need each other, and cannot be combined with --count")
    if name and count > 1:
        raise click.UsageError("--id names one device, so it cannot be combined with --count")
    endorsed = EndorsedTpm(tpm, tpm_ca) if tpm and tpm_ca else None
    hub = Hub(config)
    now = unix_ms()
    keyring = require_keyring(directory, hub, "inviting a device")
    secret, grant = admissions.invite(keyring, site=site, owner=owner, device=name, now=now)
    invitation = hub.invite(keyring, secret, grant, uses=count, lifetime=expires, spent=spent, now=now)
    if endorsed:
        invitation = dataclasses.replace(invitation, token=endorsed.bind(secret))
    if host:
        invitation = dataclasses.replace(invitation, hub=hub_url(host, hub_address(hub.url)[1]))
    text = invitation.to_text()
    warn_of_plain_rounds(owners_of(keyring).policy)
    label = label_of(grant.number)
    if as_json:
        output.print_json({"invitation": text, "label": label, "site": grant.site, "expires": now + expires})
        return
    devices = "the device" if count == 1 else f"up to {count} devices"
    click.echo(
        f"Run this on {devices}, with --data PATH for training data, or --settings FILE for sensor topics:", err=True
    )
    print(f"sudo fleetfed join {text}", flush=True)
    click.echo(
        f"It is for the site {grant.site}, until {output.when(now + expires)}. To cancel it: fleetfed revoke {label}",
        err=True,
    )


@invite.command(name="list", epilog=output.example("fleetfed invite list"))
@config_option
@output.json_option
def list_(config: Path, as_json: bool) -> None:
    """List the invitations for devices."""
    rows = Hub(config).ask(ListEnrollments()).invitations
    if as_json:
        output.print_json({"invitations": rows})
        return
    output.table(
        ("label", "site", "owner", "state", "used>", "expires"),
        ((r.label, r.site, r.owner, r.state, f"{r.used} of {r.uses}", output.when(r.expires)) for r in rows),
        empty="no invitations",
    )


@invite.command(
    epilog=output.example(
        "fleetfed invite gateway --site north", "fleetfed invite gateway --site south --broker south.example.org"
    )
)
@click.option("--site", required=True, help="Name of the site.")
@click.option(
    "--upstream",
    default="",
    metavar="SITE",
    help="The parent's site, or _ for the coordinator.  [default: as before, or _ for a new site]",
)
@click.option(
    "--broker", default="", metavar="HOST[:PORT]", help="Also run a broker, which devices reach by this name."
)
@_replace_option
@_file_options
def gateway(
    site: str, upstream: str, broker: str, replace: bool, out: Path | None, config: Path, directory: Path, as_json: bool
) -> int:
    """Add a site, and write the invitation of its gateway."""
    keyring = _open_keyring(directory, config)
    now = unix_ms()
    gateways = {member.site: member for member in _active_members(keyring, MemberRole.GATEWAY)}
    former = [member for member in keyring.members if member.role is MemberRole.GATEWAY and member.site == site]
    upstream = upstream or (max(former, key=lambda member: member.serial).upstream if former else CLOUD_SITE)
    request = invitations.new_member(keyring, f"g-{site}", MemberRole.GATEWAY, site=site, upstream=upstream).check()
    check_upstream(site, upstream, gateways)
    out = require_new(out or Path(f"{site}.invitation"), "--out")
    old = Network.load(directory).brokers.get(site)
    host, port = (old.host, old.port) if old and not broker else broker_address(broker, BROKER_PORT)
    current = [gateways[site]] if site in gateways else []
    current += [member for member in _active_members(keyring, MemberRole.BROKER) if old and member.id == old.id]
    replaced = _ids_to_replace(current, replace)
    keyring.check_issue([request], replacing=replaced)
    if host:
        keyring.check_issue([invitations.new_broker(keyring, site, [host])])
        for warning in check_site_address(keyring, site, upstream, (host, port)):
            click.echo(f"Warning: {warning}", err=True)

    problem = (
        _revoke(keyring, plan_revocation(keyring, replaced, operator_of_fleet(config, keyring.fleet)))
        if replaced
        else ""
    )
    if replace and not former:
        click.echo(f"Warning: {site} has no gateway to replace, so it is a new site. Check its name.", err=True)
    members = [invitations.issue_broker(keyring, site, [host], port, now=now)] if host else []
    members += keyring.issue([request], now=now)
    # This is not a failure, because a gateway may be invited before the coordinator first starts.
    if warning := deliver_sites(config, keyring.site_list()):
        click.echo(warning, err=True)
    return _finish(keyring, members, out, config, as_json, problem)


@invite.command(epilog=output.example("fleetfed invite operator alice", "fleetfed invite operator bob --viewer"))
@click.argument("name", metavar="ID")
@click.option("--viewer", is_flag=True, help="Allow only reading.")
@click.option("--site", default=CLOUD_SITE, help="Allow only reading, and quarantining this site's devices.")
@_file_options
def operator(name: str, viewer: bool, site: str, out: Path | None, config: Path, directory: Path, as_json: bool) -> int:
    """Write the invitation of a person who operates or watches the fleet."""
    keyring = _open_keyring(directory, config)
    role = MemberRole.VIEWER if viewer else MemberRole.OPERATOR
    if name.startswith("d-"):
        raise ConfigError(f"{name}: IDs that start with d- are reserved for devices. Choose another ID")
    new_member = NewMember(id=name, role=role, site=site).check()
    out = require_new(out or Path(f"{name}.invitation"), "--out")
    return _finish(keyring, keyring.issue([new_member], now=unix_ms()), out, config, as_json)


@invite.command(epilog=output.example("fleetfed invite coordinator --replace --model digits"))
@coordinator_options
@_replace_option
@_file_options
def coordinator(
    model: str,
    batch_size: int | None,
    validation: Path | None,
    encoding: str,
    processing: str,
    replace: bool,
    out: Path | None,
    config: Path,
    directory: Path,
    as_json: bool,
) -> int:
    """Write the invitation of a new coordinator identity.

    On the same host, the coordinator keeps its models and history. On another host, restore a backup.

    --replace needs enough targets keys in the key directory. Without them, revoke the coordinator first, and omit it.
    """
    if processing and not validation:
        raise click.UsageError("--processing applies to --validation. Devices get it from `fleetfed join`")
    keyring = _open_keyring(directory, config)
    inputs = read_inputs(model, validation, batch_size=batch_size, encoding=encoding, processing=processing)
    out = require_new(out or Path("coordinator.invitation"), "--out")
    replaced = _ids_to_replace(_active_members(keyring, MemberRole.COORDINATOR), replace)
    keys = check_next_coordinator(owners_of(keyring), inputs["model.card"]) if replaced else []
    plan = plan_revocation(keyring, replaced, operator_of_fleet(config, keyring.fleet)) if replaced else None
    member = invitations.issue(keyring, "coordinator", MemberRole.COORDINATOR, now=unix_ms())
    problem = _revoke(keyring, plan, keys) if plan else ""
    return _finish(keyring, [member], out, config, as_json, problem, inputs)


@invite.command(epilog=output.example("fleetfed invite hub --hub hub.example.org"))
@hub_options(required=True)
@_file_options
def hub(
    hosts: tuple[str, ...],
    port: int,
    broker_port: int,
    broker: str,
    out: Path | None,
    config: Path,
    directory: Path,
    as_json: bool,
) -> int:
    """Write the invitation of a new hub identity, without a gateway.

    The ports and the broker default to those of the former hub. On the same host, the hub keeps its device registry.
    Run `fleetfed keys publish` once it has joined.
    """
    keyring = Keyring.load(directory)
    out = require_new(out or Path("hub.invitation"), "--out")
    operator_of_fleet(config, keyring.fleet)
    network = Network.load(directory)
    broker_entry = network.brokers.get(CLOUD_SITE)
    # Default to the former hub's ports and broker, because the members are configured with them.
    if network.hub and _is_default("port"):
        _, port = hub_address(network.hub)
    if broker_entry is not None and _is_default("broker_port"):
        broker_port = broker_entry.port
    address = broker_address(broker, broker_port)
    if broker_entry is not None and not broker_entry.id and _is_default("broker"):
        address = broker_entry.host, broker_port
    former = [member.id for member in _active_members(keyring, MemberRole.ENROLLER)]
    if broker_entry is not None and broker_entry.id:
        former.append(broker_entry.id)
    check_hub_addresses(keyring, (hosts[0], port), (address[0] or hosts[0], address[1]))
    members = invitations.issue_hub(keyring, hosts, port, address, now=unix_ms())
    code = _finish(keyring, members, out, None, as_json)
    if not as_json:
        print(f'Then check that {config} has hub = "{hub_url(hosts[0], port)}", and run `fleetfed keys publish`.')
        if former:
            print(f"To revoke the former hub, run `fleetfed revoke {' '.join(former)}`, and publish again.")
    return code


def _is_default(option: str) -> bool:
    return click.get_current_context().get_parameter_source(option) is ParameterSource.DEFAULT


def _open_keyring(directory: Path, config: Path) -> Keyring:
    if not directory.exists():
        raise missing_keys_error("an invitation", directory)
    keyring = Keyring.load(directory)
    operator_of_fleet(config, keyring.fleet)
    if not Network.load(directory).hub:
        raise ConfigError(f"the fleet in {directory} has no hub. Add one with `fleetfed invite hub`")
    return keyring


def _active_members(keyring: Keyring, role: MemberRole) -> list[IssuedIdentity]:
    return [member for member in keyring.members if member.role is role and not member.revoked]


def _ids_to_replace(current: Sequence[IssuedIdentity], replace: bool) -> list[str]:
    if current and not replace:
        raise ConfigError(f"{current[0].id} already has this role. Pass --replace to revoke it")
    return [member.id for member in current]


def _revoke(keyring: Keyring, plan: RevocationPlan, keys: Sequence[SigningKey] = ()) -> str:
    """Revoke the identities that an invitation replaces. Return what the operator still has to do."""
    try:
        result = carry_out(keyring, plan, has_successor=True, keys=keys)
    except RejectedError as error:
        # The list is already signed, so the successor must get its invitation.
        return f"The coordinator rejected the revocation list: {str(error).rstrip('.')}. To retry, run: fleetfed revoke"
    return "" if result.delivered else result.detail


def _finish(
    keyring: Keyring,
    members: Sequence[IssuedIdentity],
    out: Path,
    config: Path | None,
    as_json: bool,
    problem: str = "",
    inputs: Mapping[str, bytes] = {},
) -> int:
    """Write the invitation, update the hub that ``config`` names, and print what to run."""
    missing = update_trust(keyring, members, now=unix_ms())
    invitations.write_invitation(keyring, members, out, now=unix_ms(), inputs=inputs)
    try:
        if config is not None:
            Hub(config).update(keyring)
    except FleetFedError as error:
        problem += f" The broker does not admit the member yet: {error}. To try again, run: fleetfed keys publish"
    ids = [member.id for member in members]
    problem = problem.strip()
    if as_json:
        output.print_json({"file": out, "ids": ids, "detail": problem, "missing": missing})
    else:
        name = shlex.quote(str(out))
        command = f"fleetfed join {name}" if members[0].role.is_operator else f"ssh HOST sudo fleetfed join - < {name}"
        print(f"{out} contains the private keys of {' and '.join(ids)}. Use it within 7 days, then delete it:")
        print(f"  {command}")
        print_missing(missing)
        if problem:
            click.echo(problem, err=True)
    return exits.FAILED if problem or missing else 0

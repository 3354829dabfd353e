"""`fleetfed members`, `move` and `revoke`, for both the key directory's members and the hub's devices."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from fleetfed.cli import exits, output
from fleetfed.cli.keys.trust import print_missing
from fleetfed.cli.options.common import key_directory_option, operator_of_fleet, operator_option
from fleetfed.cli.options.control import config_option
from fleetfed.cli.options.names import names_to_show, to_ids
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import MissingSignatures
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.revoke_plan import RevocationPlan, are_device_ids_or_invitations, plan_revocation
from fleetfed.sdk.client.revoke_preview import (
    LOCKOUT_RESTART_NOTE,
    Preview,
    describe_stranded,
    preview_lockout,
    preview_revocation,
)
from fleetfed.sdk.client.trust_exchange import (
    deliver_list,
    deliver_sites,
    fetch_list,
    lift_lockout_quarantines,
    quarantine_locked_out,
)
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError, RejectedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console
from fleetfed.shared.trust.admission import label_of, number_of
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.hub import InvitationRow, ListEnrollments, LockOut, Unlock


@click.command(epilog=output.example("fleetfed members --site north"))
@click.option("--site", help="Show only members at this site.")
@click.option("--owner", help="Show only this owner's members.")
@operator_option("the hub's devices are listed too")
@key_directory_option
@output.json_option
def members(site: str | None, owner: str | None, operator: Path | None, directory: Path, as_json: bool) -> None:
    """List every identity, connected or not.

    Servers and operators are listed only on the machine with the key directory. `fleetfed fleet devices` shows which
    devices are connected.
    """
    keyring = find_keyring(directory, operator)
    rows: list[dict[str, Any]] = [asdict(member) for member in keyring.members] if keyring else []
    invitations: Sequence[InvitationRow] = ()
    if hub := Hub.find(operator_of_fleet(operator, keyring.fleet) if keyring else operator):
        reply = hub.ask(ListEnrollments())
        enrolled = reply.devices
        invitations = reply.invitations
        names = names_to_show(operator) if operator and enrolled else {}
        for device in enrolled:
            rows.append(
                asdict(device) | {"role": "device", "invitation": label_of(device.serial // SERIALS_PER_INVITATION)}
            )
            if device.id in names:
                rows[-1]["name"] = names[device.id]
    rows = [row for row in rows if site in (None, row["site"]) and owner in (None, row["owner"])]
    if as_json:
        output.print_json({"members": rows, "device_ids": _device_ids(keyring, invitations) if keyring else None})
        return
    if keyring is None:
        click.echo("Without the key directory, only enrolled devices are listed.", err=True)
    output.table(
        ("id", "name", "role", "site", "owner", "invitation", "valid until", "state"),
        (
            (
                r["id"],
                r.get("name", ""),
                r["role"],
                r["site"],
                r["owner"],
                r.get("invitation", ""),
                output.when(r["not_after"]),
                _state(r),
            )
            for r in rows
        ),
        empty="no members",
        spare=("valid until", "owner", "invitation"),
    )


def _device_ids(keyring: Keyring, invitations: Sequence[InvitationRow]) -> dict[str, list[str]]:
    """Return the IDs that the authority has revoked or invited, and those whose invitation the hub calls unused."""
    invited = admissions.invited_ids(keyring)
    unused_labels = {row.label for row in invitations if not row.used}
    return {
        "revoked": sorted(keyring.verifier().revocations.devices),
        "invited": sorted(invited),
        "unused": sorted(device for device, labels in invited.items() if labels & unused_labels),
    }


def _state(row: dict[str, Any]) -> str:
    if row["revoked"]:
        return "revoked"
    return "locked out" if row.get("locked_out") else "member"


@click.command(epilog=output.example("fleetfed move d-07 --site south"))
@click.argument("names", nargs=-1, required=True, metavar="ID|NAME...")
@click.option("--site", required=True, help="The new site.")
@config_option
@key_directory_option
@output.json_option
def move(names: tuple[str, ...], site: str, config: Path, directory: Path, as_json: bool) -> int:
    """Move devices to another site. This needs the key directory.

    A device keeps its ID, keys, model and privacy ledger. It moves as soon as it is connected, or within a day if its
    old gateway is gone.
    """
    hub = Hub(config)
    keyring = require_keyring(directory, hub, "moving a device")
    names = _to_ids(names, config, keyring)
    admissions.move(keyring, hub.admitted(keyring, names), site, now=unix_ms(), active=fetch_list(config))
    # Update the hub first, because a device asks it for a new certificate as soon as the old one is revoked.
    problem = _update_hub(hub, keyring)
    if not problem and (signed := keyring.revocations()):
        problem = deliver_list(config, signed)
    if as_json:
        output.print_json({"moved": names, "site": site, "delivered": not problem, "detail": problem})
    else:
        print(f"Assigned {', '.join(names)} to the site {site}. {problem}".strip())
    return exits.FAILED if problem else 0


@click.command(
    epilog=output.example(
        "fleetfed revoke d-07", "fleetfed revoke g-north alice --check", "fleetfed revoke i-5e884898eb --with-devices"
    )
)
@click.argument("names", nargs=-1, metavar="[ID|NAME|SERIAL|INVITATION]...")
@click.option("--with-devices", is_flag=True, help="Also revoke every device that has used these invitations.")
@click.option("--unlisted", is_flag=True, help="Revoke devices by ID, even if the hub is down or does not list them.")
@click.option("--check", is_flag=True, help="Run every check and name what would be revoked, but change nothing.")
@click.option(
    "--undo", is_flag=True, help="End the lockout of devices that are not revoked, and lift the quarantine that it set."
)
@operator_option("the coordinator and the hub are updated immediately")
@key_directory_option
@output.json_option
def revoke(
    names: tuple[str, ...],
    with_devices: bool,
    unlisted: bool,
    check: bool,
    undo: bool,
    operator: Path | None,
    directory: Path,
    as_json: bool,
) -> int:
    """Remove members from the fleet, or cancel invitations.

    Rounds reject a revoked member's updates, and brokers refuse its connections. A revocation needs the key directory,
    and is permanent. Without the key directory, the command quarantines devices and locks them out of the brokers.

    The exit code is 1 if the hub or the coordinator was not reached, or if signatures are missing. The command is safe
    to repeat. Without arguments, it sends the current lists again.
    """
    if undo and (with_devices or unlisted or check or not names or operator is None):
        raise click.UsageError("--undo needs the IDs of devices and an operator.toml, and no other flag")
    if with_devices and not any(map(number_of, names)):
        raise click.UsageError("--with-devices needs the label of an invitation; see `fleetfed invite list`")
    keyring = None if undo else find_keyring(directory, operator)
    if not unlisted:
        names = _to_ids(names, operator, keyring)
    if keyring is not None:
        operator = operator_of_fleet(operator, keyring.fleet)
        plan = plan_revocation(keyring, names, operator, with_devices=with_devices, unlisted=unlisted)
        if check:
            return _print_preview(preview_revocation(keyring, plan), as_json)
        result = carry_out(keyring, plan)
    elif with_devices or unlisted or operator is None or not are_device_ids_or_invitations(names):
        raise missing_keys_error("signing a revocation list", directory)
    elif check:
        return _print_preview(preview_lockout(names, Hub(operator)), as_json)
    elif undo:
        result = _unlock(names, operator)
    else:
        result = _lock_out(names, operator)
    if as_json:
        output.print_json(result)
    else:
        result.show()
    return result.exit_code


def _print_preview(preview: Preview, as_json: bool) -> int:
    if as_json:
        output.print_json(preview)
    else:
        console.print_lines(*preview.detail.splitlines())
    return 0


def _to_ids(names: Sequence[str], operator: Path | None, keyring: Keyring | None) -> tuple[str, ...]:
    """Replace the names of devices by their IDs. IDs in the key directory take precedence."""
    if keyring is None:
        return to_ids(names, operator)
    return to_ids(names, operator, known_ids={member.id for member in keyring.members})


def find_keyring(directory: Path, operator: Path | None) -> Keyring | None:
    """Open the key directory, or return None if it is missing and a hub exists. Raises like `Keyring.load`."""
    return None if not directory.exists() and Hub.find(operator) else Keyring.load(directory)


def require_keyring(directory: Path, hub: Hub, purpose: str) -> Keyring:
    """Open the key directory of a hub's fleet.

    Raises:
        ConfigError: The directory is missing, or belongs to another fleet.
    """
    if not directory.exists():
        raise missing_keys_error(purpose, directory)
    keyring = Keyring.load(directory)
    if keyring.authority_key != hub.identity.authority_key:
        raise ConfigError(f"the keys in {directory} are not those of the fleet at {hub.url}. Check --keys and --config")
    return keyring


def missing_keys_error(purpose: str, directory: Path) -> ConfigError:
    """Return the error for a command that has found no key directory."""
    return ConfigError(
        f"{purpose} needs the key directory, but {directory} does not exist. Specify it with --keys, or ask the person "
        "who has it"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Revocation:
    """The result of `fleetfed revoke`, as ``--json`` prints it.

    Attributes:
        revoked: The members and invitations that are revoked.
        locked_out, unlocked: The devices whose lockout and quarantine began or ended.
        crl: The TLS revocation list, if no hub updates the brokers.
    """

    revoked: Sequence[str] = ()
    locked_out: Sequence[str] = ()
    unlocked: Sequence[str] = ()
    delivered: bool
    detail: str
    crl: Path | None = None
    missing: Sequence[MissingSignatures] = ()

    @property
    def exit_code(self) -> int:
        """0 only if the fleet has the change and no change to the trust metadata is waiting for signatures."""
        return 0 if self.delivered and not self.missing else exits.FAILED

    def show(self) -> None:
        """Print the result and the next steps."""
        for verb, names in (("Revoked", self.revoked), ("Locked out", self.locked_out), ("Unlocked", self.unlocked)):
            console.print_lines(*(f"{verb} {name}." for name in names))
        print_missing(self.missing)
        console.print_lines(*self.detail.splitlines())
        if self.crl is not None:
            print(f"To revoke the TLS certificates too, copy {self.crl} to each broker and reload it (SIGHUP).")


def revoke_members(keyring: Keyring, names: Sequence[str], operator: Path | None) -> Revocation:
    """Check a revocation and carry it out. The arguments and errors are those of `plan_revocation` and `carry_out`."""
    return carry_out(keyring, plan_revocation(keyring, names, operator_of_fleet(operator, keyring.fleet)))


def carry_out(
    keyring: Keyring, plan: RevocationPlan, *, has_successor: bool = False, keys: Sequence[SigningKey] = ()
) -> Revocation:
    """Sign a new revocation list, and send it to the plan's hub and coordinator.

    Args:
        keyring: The key directory.
        plan: The result of `plan_revocation`.
        has_successor: Whether a replacement follows. The coordinator then keeps a revoked gateway's row for it.
        keys: Targets keys that are already unlocked.

    Raises:
        ConfigError, NoAnswerError: The hub did not cancel an invitation. Nothing has changed.
        RejectedError: The coordinator rejected the list.
    """
    names = plan.names
    operator = plan.operator
    hub = plan.hub
    if hub and plan.canceled:
        hub.ask(LockOut(names=tuple(plan.canceled)))
    if plan.only_cancels:
        detail = "Devices that have joined stay members. To revoke them too, add --with-devices."
        return Revocation(revoked=names, delivered=True, detail=detail)

    member_ids = {member.id for member in keyring.members}
    active_ids = {member.id for member in keyring.members if not member.revoked}
    revoked_ids = member_ids - active_ids
    notes = [f"{name} was already revoked; see `fleetfed members`." for name in names if name in revoked_ids]
    revoked = keyring.revoke(plan.entries, now=unix_ms(), active=plan.active, devices=plan.by_id)
    missing = update_trust(keyring, (), now=unix_ms(), keys=keys)
    problems = []
    if signed := keyring.revocations():
        problems.append(deliver_list(operator, signed))
    elif hub is None:
        raise ConfigError("no revocation list exists yet. Specify the ID that you want to revoke.")
    changes_sites = not names or any(member.role is MemberRole.GATEWAY for member in revoked)
    if operator and changes_sites and not has_successor and not any(problems):
        problems.append(deliver_sites(operator, keyring.site_list()))
    if hub:
        problems.append(_update_hub(hub, keyring))
    if not has_successor:
        notes += describe_stranded(keyring, plan)
    outcome = "\n".join(filter(None, problems)) or "The fleet's revocation lists are up to date."
    return Revocation(
        revoked=names,
        delivered=not any(problems),
        detail="\n".join([*notes, outcome]),
        crl=keyring.crl_file() if hub is None else None,
        missing=missing,
    )


def _update_hub(hub: Hub, keyring: Keyring) -> str:
    """Send the authority's files to the hub. Return an error message, or an empty string."""
    try:
        hub.update(keyring)
    except (NoAnswerError, CommandFailedError, ConfigError) as error:
        return f"The brokers were not updated: {error}. To try again, run: fleetfed revoke"
    return ""


def _lock_out(names: Sequence[str], operator: Path) -> Revocation:
    """Lock out and quarantine devices, and cancel invitations. Unlike a revocation, this needs no key directory."""
    canceled = [name for name in names if number_of(name)]
    devices = [name for name in names if name not in canceled]
    hub = Hub(operator)
    if canceled:
        hub.ask(LockOut(names=tuple(canceled)))
    if not devices:
        return Revocation(revoked=canceled, delivered=True, detail="Devices that have joined stay members.")

    # The hub may be down or stolen, so the quarantine does not depend on its answer.
    problems = []
    try:
        hub.ask(LockOut(names=tuple(devices)))
    except (NoAnswerError, CommandFailedError, ConfigError) as error:
        problems.append(f"The brokers were not updated: {error}.")
    reached_hub = not problems
    try:
        quarantine_locked_out(operator, devices)
    except (NoAnswerError, RejectedError) as error:
        problems.append(_describe_unchanged_quarantine(error))
    else:
        if problems:
            problems.append("The devices are quarantined. If an ID is mistyped, run `fleetfed fleet unquarantine ID`.")
    detail = " ".join(problems) or "The brokers refuse the devices, and they are quarantined."
    if reached_hub:
        detail += f" {LOCKOUT_RESTART_NOTE}"
    detail += f" They are not revoked yet. With the key directory, run: fleetfed revoke {' '.join(devices)}"
    return Revocation(revoked=canceled, locked_out=devices, delivered=not problems, detail=detail)


def _unlock(names: Sequence[str], operator: Path) -> Revocation:
    Hub(operator).ask(Unlock(names=tuple(names)))
    remedy = (
        "Their broker restarts within a minute. They return within 15 minutes, and fetch what they missed. "
        "Restart the broker yourself if it has not joined the fleet."
    )
    try:
        kept = lift_lockout_quarantines(operator, names)
    except (NoAnswerError, RejectedError) as error:
        return Revocation(unlocked=names, delivered=False, detail=f"{_describe_unchanged_quarantine(error)}\n{remedy}")
    lines = [
        f"The quarantine of {name} stays. Its reason is: {reason.rstrip('.')}. "
        f"To lift it, run `fleetfed fleet unquarantine {name}`."
        for name, reason in kept.items()
    ]
    detail = "\n".join([*(lines or ["The devices can take part again."]), remedy])
    return Revocation(unlocked=names, delivered=True, detail=detail)


def _describe_unchanged_quarantine(error: Exception) -> str:
    return f"The quarantine was not changed: {str(error).rstrip('.')}. Repeat the command."

"""`fleetfed members`, `move` and `revoke`, for the members of the key directory and the hub's devices alike."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from fleetfed.cli import exits, output
from fleetfed.cli.control import config_option
from fleetfed.cli.keys_trust import print_missing
from fleetfed.cli.options import key_directory_option, operator_of_fleet, operator_option
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import MissingSignatures
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.trust_exchange import deliver_list, fetch_list
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.hub import ListEnrollments, MoveDevices, RevokeEnrollments
from fleetfed.shared.wire.messages import Revocations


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
    rows: list[dict[str, Any]] = [asdict(each) for each in keyring.members] if keyring else []
    if hub := Hub.find(operator_of_fleet(operator, keyring.fleet) if keyring else operator):
        rows += [asdict(each) | {"role": "device"} for each in hub.ask(ListEnrollments()).devices]
    rows = [row for row in rows if site in (None, row["site"]) and owner in (None, row["owner"])]
    if as_json:
        output.print_json({"members": rows})
        return
    output.table(
        ("id", "role", "site", "owner", "valid until", "revoked"),
        (
            (r["id"], r["role"], r["site"], r["owner"], output.when(r["not_after"]), output.when(r["revoked"]))
            for r in rows
        ),
        empty="no members",
        spare=("valid until", "owner"),
    )


@click.command(epilog=output.example("fleetfed move d-07 --site south"))
@click.argument("names", nargs=-1, required=True, metavar="ID...")
@click.option("--site", required=True, help="The new site.")
@config_option
@output.json_option
def move(names: tuple[str, ...], site: str, config: Path, as_json: bool) -> int:
    """Move devices to another site.

    A device keeps its ID, keys, model and privacy ledger. It moves as soon as it is connected, or within a day if its
    old gateway is gone.
    """
    problem = _deliver_additions(config, Hub(config).ask(MoveDevices(names=names, site=site)).revocations)
    if as_json:
        output.print_json({"moved": names, "site": site, "delivered": not problem, "detail": problem})
    else:
        print(f"Assigned {', '.join(names)} to the site {site}. {problem}".strip())
    return exits.FAILED if problem else 0


@click.command(epilog=output.example("fleetfed revoke d-07", "fleetfed revoke g-north alice i-5e884898da"))
@click.argument("names", nargs=-1, metavar="[ID|SERIAL|INVITATION]...")
@operator_option("the coordinator and the hub are updated immediately")
@key_directory_option
@output.json_option
def revoke(names: tuple[str, ...], operator: Path | None, directory: Path, as_json: bool) -> int:
    """Remove members from the fleet, or cancel invitations.

    Rounds reject a revoked member's updates, and brokers refuse its connections. Revoking anything but an enrolled
    device or its invitation needs the key directory.

    The exit code is 1 if the hub or the coordinator was not reached, or if signatures are missing. The command is safe
    to repeat. Without arguments, it sends the current lists again.
    """
    result = revoke_members(find_keyring(directory, operator), names, operator)
    output.print_json(result) if as_json else result.show()
    return result.exit_code


def find_keyring(directory: Path, operator: Path | None) -> Keyring | None:
    """Open the key directory; None if there is none, and a hub can serve instead. Errors are as `Keyring.load`."""
    return None if not directory.exists() and Hub.find(operator) else Keyring.load(directory)


@dataclass(frozen=True, slots=True, kw_only=True)
class Revocation:
    """The result of `revoke_members`, as ``--json`` prints it. ``crl`` is set if no hub updates the brokers."""

    revoked: Sequence[str]
    delivered: bool
    detail: str
    crl: Path | None
    missing: Sequence[MissingSignatures]

    @property
    def exit_code(self) -> int:
        """0 only if the fleet has the lists, and no change of the trust metadata waits for signatures."""
        return 0 if self.delivered and not self.missing else exits.FAILED

    def show(self) -> None:
        """Print the result and the next steps."""
        for name in self.revoked:
            print(f"Revoked {name}.")
        print_missing(self.missing)
        print(self.detail)
        if self.crl is not None:
            print(f"To revoke the TLS certificates too, copy {self.crl} to each broker and reload it (SIGHUP).")


def revoke_members(keyring: Keyring | None, names: Sequence[str], operator: Path | None) -> Revocation:
    """Revoke each name where it was issued, and update the hub and the coordinator of the configuration ``operator``.

    Raises:
        ConfigError: A name is unknown.
        NoAnswerError: The hub did not answer, and is needed for a name. Nothing has changed.
        RejectedError: The coordinator rejected a list.
    """
    operator = operator_of_fleet(operator, keyring.fleet) if keyring else operator
    hub, known = Hub.find(operator), {each.id for each in keyring.members} if keyring else set()
    issued = [name for name in names if keyring and (hub is None or name in known or name.isdecimal())]
    enrolled = tuple(name for name in names if name not in issued)
    problems, missing = [], []
    if hub and hub.identity.certificate.id in issued:
        raise ConfigError("an operator cannot revoke itself. Run this command with another operator's --config")
    if hub and enrolled:
        # This comes first, so that an unknown name changes nothing.
        signed = hub.ask(RevokeEnrollments(names=enrolled)).revocations
        if not issued:
            problems.append(_deliver_additions(operator, signed))
    if issued or not names:
        if keyring:
            keyring.revoke(issued, now=unix_ms(), active=fetch_list(operator) if operator else None)
            missing = update_trust(keyring, (), now=unix_ms())
            if own := keyring.revocations():
                problems.append(deliver_list(operator, own))
            elif hub is None:
                raise ConfigError("no revocation list exists yet. Specify the ID that you want to revoke.")
        if hub:
            problems.append(_update_hub(hub, keyring, operator if enrolled or not names else None))
    return Revocation(
        revoked=names,
        delivered=not any(problems),
        detail=" ".join(dict.fromkeys(filter(None, problems))) or "The fleet's revocation lists are up to date.",
        crl=keyring.crl_file() if keyring and hub is None else None,
        missing=missing,
    )


def _update_hub(hub: Hub, keyring: Keyring | None, operator: Path | None) -> str:
    """Give the hub the authority's list. With ``operator``, deliver the hub's own. Return what went wrong."""
    try:
        if keyring:
            hub.update(keyring)
        return _deliver_additions(operator, hub.ask(RevokeEnrollments()).revocations) if operator else ""
    except (NoAnswerError, CommandFailedError, ConfigError) as error:
        return f"The brokers were not updated: {error}. To try again, run: fleetfed revoke"


def _deliver_additions(operator: Path | None, signed: bytes) -> str:
    """Deliver the hub's list if it has an entry that the fleet lacks; return what went wrong."""
    if not signed:
        return ""
    active = fetch_list(operator) if operator else None
    if active is not None and set(active.serials).issuperset(decode_message(Revocations, signed)[0].serials):
        return ""
    return deliver_list(operator, signed)

"""`fleetfed keys sign|renew|rotate|publish|status`: manage the trust metadata that the owners sign."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from fleetfed.cli import exits, output
from fleetfed.cli.options import durations
from fleetfed.cli.options.common import (
    coordinator_optional,
    key_directory_option,
    operator_of_fleet,
    operator_option,
)
from fleetfed.cloud_coordinator.authority.keys import signing
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import (
    OFFLINE_ROLES,
    TUF_ROLES,
    MissingSignatures,
    Owners,
)
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of, provision_identities
from fleetfed.cloud_coordinator.authority.keys.trust_status import RoleStatus, list_status
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.replies import TrustStatus
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.keystore.passphrase import FILE_ENV_VARIABLE, choose
from fleetfed.shared.system import console
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.expiry import MAX_REPORTED_EXPIRY_DATES, METADATA_LIFETIME_DAYS
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey

_STATUS_COLUMNS = ("role", "version", "keys", "signatures", "expires", "days>", "what to do")

key_option = click.option(
    "--key",
    "keys",
    multiple=True,
    metavar="FILE|URI",
    help="Additional key from outside the key directory: a file or a PKCS#11 URI. Repeatable.",
)
passphrase_option = click.option(
    "--passphrase",
    is_flag=True,
    help=f"Encrypt the new offline keys. Asks for a passphrase, or reads it from the file in ${FILE_ENV_VARIABLE}.",
)


def new_passphrase(encrypt: bool) -> str:
    """Return the passphrase for new offline keys, or an empty string unless ``encrypt`` is set."""
    return choose(os.environ.get(FILE_ENV_VARIABLE)) if encrypt else ""


def open_owners(directory: Path) -> tuple[Keyring, Owners]:
    """Open the key directory and the owners' part of its trust metadata.

    Raises:
        ConfigError: the key directory or its trust metadata is missing.
    """
    keyring = Keyring.load(directory)
    return keyring, owners_of(keyring)


def print_missing(missing: Sequence[MissingSignatures]) -> None:
    """Print which signatures a change still needs before it can be published."""
    for shortfall in missing:
        print(
            f"Not active yet: {shortfall.role} needs {shortfall.needs} more of these keys to sign: "
            f"{', '.join(shortfall.by)}. Run "
            "`fleetfed keys sign`."
        )


def finish(
    keyring: Keyring, owners: Owners, missing: Sequence[MissingSignatures], as_json: bool, **details: Any
) -> int:
    """Print the result of signing, and provision the identity directories if it is complete; return the exit code."""
    code = exits.FAILED if missing else 0
    if not missing:
        provision_identities(keyring, owners, keyring.members)
    if as_json:
        output.print_json({"active": not missing, "missing": list(missing), **details})
        return code
    for name, value in details.items():
        print(f"{name.replace('_', ' ')}: {('no', 'yes')[value] if isinstance(value, bool) else value}")
    if missing:
        for shortfall in missing:
            print(f"{shortfall.role} needs {shortfall.needs} more of these keys to sign: {', '.join(shortfall.by)}")
        print(
            "Signatures are missing. Next: fleetfed keys sign --key FILE (or --export FILE to sign on another machine)"
        )
    elif not details.get("published"):
        print("Fully signed, but not published yet. Next: fleetfed keys publish")
    return code


@click.command(
    epilog=output.example(
        "fleetfed keys sign",
        "fleetfed keys sign --export next.json",
        "fleetfed keys sign --file next.json --key /media/stick/targets-2.key",
        "fleetfed keys sign --import next.json",
    )
)
@click.option(
    "--export", "out", type=click.Path(path_type=Path, dir_okay=False), help="Write the staged metadata to a file."
)
@click.option(
    "--file",
    "request",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Sign an exported file. This works on any machine.",
)
@click.option(
    "--import",
    "back",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Import the signatures from a signed file.",
)
@click.option("--discard", is_flag=True, help="Delete the staged metadata.")
@key_option
@key_directory_option
@output.json_option
def sign(
    out: Path | None,
    request: Path | None,
    back: Path | None,
    discard: bool,
    keys: tuple[str, ...],
    directory: Path,
    as_json: bool,
) -> None:
    """Sign the staged trust metadata.

    The metadata becomes active once it has enough signatures. The exit code is 1 if signatures are missing and the
    command added none.

    To sign with a key on another machine, write a file with --export, sign it there with --file, and load the result
    here with --import. Signing with --file does not need a key directory.
    """
    if sum((out is not None, request is not None, back is not None, discard)) > 1:
        raise click.UsageError("--export, --file, --import and --discard are mutually exclusive")
    signers = [SigningKey.open(name) for name in keys]
    if request is not None:
        if not signers:
            raise click.UsageError("--file needs --key FILE")
        signed = signing.sign_file(request, signers)
        if as_json:
            output.print_json({"signed": signed, "policy": signing.policy_in(request)})
            return
        print(*(f"Signed: {name}" for name in signed), sep="\n")
        # The author of the request wrote these lines, so they cannot be trusted.
        print(f"With this policy:\n  {console.printable_block(signing.policy_in(request))}")
        return
    keyring, owners = open_owners(directory)
    if discard:
        owners.discard()
        output.print_json({"discarded": True}) if as_json else print("No trust metadata is staged now.")
    elif out is not None:
        missing = signing.export(owners, out)
        if as_json:
            output.print_json({"file": out, "missing": missing})
            return
        print(
            f"Wrote {out}. Send it to the key holders and ask them to run: fleetfed keys sign --file {out.name} --key "
            "KEY"
        )
        for shortfall in missing:
            print(f"{shortfall.role} needs {shortfall.needs} more of these keys to sign: {', '.join(shortfall.by)}")
    else:
        before = owners.missing()
        missing = owners.sign(signers) if back is None else signing.import_signatures(owners, back)
        code = finish(keyring, owners, missing, as_json)
        # A key holder only needs to add one signature, so any progress is a success.
        if missing == before:
            raise click.exceptions.Exit(code)


@click.command(
    epilog=output.example("fleetfed keys renew-metadata", "fleetfed keys renew-metadata targets --valid-for 90d")
)
@click.argument("role", type=click.Choice(OFFLINE_ROLES), required=False)
@click.option(
    "--valid-for",
    "days",
    type=durations.days(max_days=3650),
    metavar="DURATION",
    help=f"Validity in days, such as 90d.  [default: {METADATA_LIFETIME_DAYS}d]",
)
@key_option
@key_directory_option
@output.json_option
def renew_metadata(role: str | None, days: int | None, keys: tuple[str, ...], directory: Path, as_json: bool) -> int:
    """Renew the root and targets metadata, or only one of them.

    The exit code is 1 while signatures are missing. Repeating the command keeps the staged metadata and its signatures.
    """
    keyring, owners = open_owners(directory)
    signers = [SigningKey.open(name) for name in keys]
    expires = min(owners.stage_renewal(name, now=unix_ms(), days=days) for name in ([role] if role else OFFLINE_ROLES))
    return finish(keyring, owners, owners.sign(signers), as_json, expires=expires if as_json else output.when(expires))


@click.command(
    epilog=output.example("fleetfed keys rotate timestamp", "fleetfed keys rotate targets --old-key targets-2")
)
@click.argument("role", type=click.Choice(TUF_ROLES))
@click.option(
    "--old-key", "names", multiple=True, help="Replace only this key. Repeatable.  [default: all keys of the role]"
)
@click.option("--new-key", metavar="FILE|URI", help="Use this existing key instead of generating one. Needs --old-key.")
@passphrase_option
@key_option
@key_directory_option
@output.json_option
def rotate(
    role: str,
    names: tuple[str, ...],
    new_key: str | None,
    passphrase: bool,
    keys: tuple[str, ...],
    directory: Path,
    as_json: bool,
) -> int:
    """Replace a role's keys with new ones.

    This creates new root metadata, which must be signed by a threshold of both the old and the new keys.
    If enough keys to sign were stolen, replace all keys of the role.

    To replace a coordinator's key, add the new key with `fleetfed keys issue ID --role coordinator`. Then remove the
    old key with `fleetfed revoke`.
    """
    keyring, owners = open_owners(directory)
    signers = [SigningKey.open(name) for name in keys]
    successor = SigningKey.open(new_key) if new_key else None
    new_names = owners.stage_root(
        now=unix_ms(), rotate=role, remove=names, successor=successor, passphrase=new_passphrase(passphrase)
    )
    if role == tuf.Targets.type:
        owners.stage_renewal(role, now=unix_ms())
    missing = owners.sign(signers)
    key_directory = owners.directory / ("offline" if role in OFFLINE_ROLES else "online")
    paths = new_names if new_key else [str(key_directory / f"{name}.key") for name in new_names]
    code = finish(keyring, owners, missing, as_json, new_keys=", ".join(paths))
    if not as_json and role not in OFFLINE_ROLES:
        print("Before you publish, copy the new key to trust/ in the coordinator's identity directory.")
        print("If you replace the coordinator, its invitation contains the key instead.")
    return code


@click.command(name="passphrase", epilog=output.example("fleetfed keys passphrase /media/stick/targets-2.key"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.option("--new-passphrase-file", metavar="FILE", help="Read the new passphrase from this file instead of asking.")
@output.json_option
def set_passphrase(file: Path, new_passphrase_file: str | None, as_json: bool) -> None:
    """Add or change the passphrase of a key file.

    The command does not need a key directory. Existing copies of the file keep their old protection.
    """
    key = SigningKey.load(file)
    key.unlock()
    key.encrypted(choose(new_passphrase_file)).save(file)
    output.print_json({"file": file}) if as_json else print(f"Encrypted {file}. A lost passphrase cannot be recovered.")


@click.command(epilog=output.example("fleetfed keys publish", "fleetfed keys publish --out b.bin"))
@operator_option("the metadata is sent to the coordinator")
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the metadata to this file instead of sending it.",
)
@key_directory_option
@output.json_option
def publish(operator: Path | None, out: Path | None, directory: Path, as_json: bool) -> int:
    """Send the trust metadata and the list of sites to the coordinator, and the list of members to the hub.

    The coordinator timestamps the metadata and publishes it to the fleet. If the coordinator is unreachable, copy the
    file to trust/bundle.bin in its identity directory and restart it.

    An operator also sends the expiry dates of limited certificates and external CAs, for `fleetfed round status`.

    The exit code is 1 if the list of sites was not delivered, or if a staged change lacks signatures.
    """
    keyring, owners = open_owners(directory)
    bundle = owners.bundle()
    if out is not None:
        write_atomic(out, bundle)
        output.print_json({"file": out}) if as_json else print(
            f"Wrote {out}. Copy it to the coordinator's identity directory."
        )
        return 0
    if (operator := operator_of_fleet(operator, keyring.fleet)) is None:
        raise ConfigError("specify --config operator.toml or --out FILE")
    from fleetfed.sdk.client.hub import Hub
    from fleetfed.sdk.client.trust_exchange import deliver_sites

    try:
        # The hub comes first, because its broker may not admit a new coordinator yet.
        if hub := Hub.find(operator):
            hub.update(keyring)
    finally:
        status = _publish_trust(operator, bundle, keyring)
    if as_json:
        output.print_json(status)
    else:
        output.pairs(_status_fields(status))
    if problem := deliver_sites(operator, keyring.site_list()):
        click.echo(problem, err=True)
    if missing := owners.missing():
        click.echo(f"The staged {missing[0].role} metadata lacks signatures. Next: fleetfed keys sign", err=True)
    return exits.FAILED if missing or problem else 0


@click.command(epilog=output.example("fleetfed keys status", "fleetfed keys status --json"))
@operator_option("the coordinator is queried too")
@key_directory_option
@output.json_option
def status(operator: Path | None, directory: Path, as_json: bool) -> int:
    """Show all keys, metadata versions and expiry dates.

    With an operator.toml, the command also shows the metadata that the coordinator publishes. The exit code is 1 if
    action is needed soon.
    """
    keyring, owners = open_owners(directory)
    now = unix_ms()
    live_status = None
    if operator := operator_of_fleet(operator, keyring.fleet):
        with coordinator_optional():
            live_status = _fetch_trust_status(operator)
    roles = list_status(owners, keyring, live_status, now=now)
    needs_action = any(row.warning for row in roles)
    if as_json:
        output.print_json({"fleet": keyring.fleet, "now": now, "roles": roles, "soon": needs_action})
    else:
        _show(roles)
        offline_keys = owners.offline_keys
        if offline_keys:
            print(
                f"{len(offline_keys)} offline keys are still in {owners.directory / 'offline'}. "
                "Give each key to its owner."
            )
    return exits.FAILED if needs_action else 0


def _show(roles: Sequence[RoleStatus]) -> None:
    output.table(
        _STATUS_COLUMNS,
        (
            (
                row.role,
                row.version or "-",
                ", ".join(row.keys),
                row.signatures,
                output.when(row.expires),
                f"{row.days:.1f}",
                row.warning,
            )
            for row in roles
        ),
        spare=("signatures", "version"),
    )


def _status_fields(status: TrustStatus) -> dict[str, object]:
    return {
        "policy": status.policy,
        "stale": status.stale,
        "versions": status.versions,
        "current_until": output.when(status.expires),
        "warnings": "; ".join(status.warnings),
    }


def _publish_trust(operator: Path, bundle: bytes, keyring: Keyring) -> TrustStatus:
    from fleetfed.cli.options.control import ask
    from fleetfed.sdk.client.control import OperatorConfig
    from fleetfed.shared.control.commands import PublishTrust

    is_operator = Identity.load(OperatorConfig.load(operator).identity).certificate.role is Role.OPERATOR
    expiries = tuple(keyring.expiries()[:MAX_REPORTED_EXPIRY_DATES]) if is_operator else None
    return ask(operator, PublishTrust(bundle=bundle, expiries=expiries), timeout=30.0)


def _fetch_trust_status(operator: Path) -> TrustStatus:
    from fleetfed.cli.options.control import ask
    from fleetfed.shared.control.commands import GetStatus

    return ask(operator, GetStatus(), timeout=30.0).trust

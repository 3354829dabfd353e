"""The enrollment service's command line, `fleetfed-enroll`; exit codes are those of `fleetfed`."""

from __future__ import annotations

import contextlib
import dataclasses
import re
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import click

from fleetfed.cli import app, output
from fleetfed.cli.options import directory_option, operator_option
from fleetfed.cloud_coordinator.authority.enrollment.config import SETTINGS, BrokerFiles, load
from fleetfed.cloud_coordinator.authority.enrollment.enroller import REVOCATIONS, Enroller
from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore, Token
from fleetfed.shared.audit.log import AuditLog
from fleetfed.shared.clock import DAY, unix_ms
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.system.logs import FORMATS
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.expiry import METADATA_DAYS
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.version import VERSION
from fleetfed.shared.wire.enrollment import MAX_REQUEST, SPENT_ALL

_TEMPLATE: Final = """\
# Configuration of fleetfed-enroll, which issues certificates to devices. See docs/how-to/enrollment.md.
identity = "identity"
state = "state"
authority = "authority"
host = "0.0.0.0"
port = 8443
# days = 30    # limits the lifetime of certificates; devices renew halfway through

# [monitoring]
# listen = "127.0.0.1:9467"    # /metrics, /healthz and /readyz for Prometheus

# Files that a broker reads after a revocation; its broker.toml or mosquitto.conf names broker/current/acl and so on.
# [broker]
# out = "broker"
# reload = ["systemctl", "reload", "mosquitto"]
"""


@click.group(
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog=output.example(
        "fleetfed-enroll init --identity keys/identities/enroller --keys keys",
        "fleetfed-enroll token create --owner ward-3 --site north",
        "fleetfed-enroll run",
    )
    + "\n\nExit codes: 0 success, 1 failure, 2 invalid option or configuration, 3 corrupt store, 4 no answer, 5 "
    "rejected.",
)
@click.version_option(VERSION, prog_name="fleetfed-enroll")
def cli() -> None:
    """Enroll devices with one-time tokens, and revoke their certificates."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit the process with its code."""
    sys.exit(run_command(arguments))


def run_command(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; return the exit code."""
    return app.run(arguments, command=cli, program="fleetfed-enroll")


_dir_option = directory_option(
    "enroll", "Directory of the service. It holds the key that signs device certificates, so keep it private."
)
_operator_option = operator_option("the result is sent to the coordinator immediately")


def open_enroller(directory: Path) -> closing[Enroller]:
    """Open the service in a directory, for a ``with`` block."""
    return closing(Enroller(load(directory)))


@cli.command(epilog=output.example("fleetfed-enroll init --identity keys/identities/enroller --keys keys --dir enroll"))
@click.option(
    "--identity",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    required=True,
    help="Identity directory to copy, created by `fleetfed keys issue enroller --role enroller --host NAME`.",
)
@click.option(
    "--keys",
    type=click.Path(path_type=Path, file_okay=False),
    help="Also import the public files from this key directory.",
)
@_dir_option
@output.json_option
def init(identity: Path, keys: Path | None, directory: Path, as_json: bool) -> None:
    """Create the service's directory with its configuration, device registry and TLS authority."""
    from fleetfed.cloud_coordinator.authority.keys.tls_authority import TlsAuthority

    own = Identity.load(identity, role=Role.ENROLLER)
    state = directory / "state"
    for path in (directory / SETTINGS, state / "ca.key"):
        if path.exists():
            raise ConfigError(f"{path} already exists, and keys are never overwritten. Choose a different --dir.")
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    # Validate all arguments before a key is created, because a second attempt would not replace it.
    imported = _import(keys, directory / "authority") if keys is not None else []
    own.save(directory / "identity")
    for name, mode in (("ca.pem", 0o644), ("cert.pem", 0o644), ("key.pem", 0o600)):
        write_atomic(directory / "identity" / "tls" / name, (identity / "tls" / name).read_bytes(), mode=mode)
    certificate = own.certificate
    EnrollmentStore(state / "enroll.sqlite").close()
    AuditLog(state, own.key, own.encoded_certificate).append(now=unix_ms())
    TlsAuthority.create(
        state / "ca.crt", state / "ca.key", certificate.fleet, certificate.id, now=unix_ms(), devices=True
    )
    # This file comes last, because every other command reads it first.
    write_atomic(directory / SETTINGS, _TEMPLATE.encode())
    if as_json:
        output.print_json({"dir": directory, "fleet": certificate.fleet, "key": own.key.public, "imported": imported})
        return
    print(
        f"Created the enrollment service for fleet {certificate.fleet} in {directory}. Back it up, then delete "
        f"{identity}."
    )
    print(f"Public key for the trust metadata (roles: device): {own.key.public.hex()}")
    print("\nNext: fleetfed-enroll token create --owner OWNER --site SITE\n      fleetfed-enroll run")


@cli.command(name="import", epilog=output.example("fleetfed-enroll import --keys keys"))
@click.option(
    "--keys", type=click.Path(path_type=Path, file_okay=False), required=True, help="Key directory to import from."
)
@_dir_option
@output.json_option
def import_(keys: Path, directory: Path, as_json: bool) -> None:
    """Import the offline authority's public files.

    These files list the sites, gateways, TLS authorities and revocations.
    """
    files = _import(keys, load(directory).authority)
    if as_json:
        output.print_json({"files": files})
        return
    for path in files:
        print(path)


def _import(keys: Path, directory: Path) -> list[Path]:
    from fleetfed.cloud_coordinator.authority.enrollment.authority import import_authority
    from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring

    return import_authority(Keyring.load(keys), directory)


@cli.command(epilog=output.example("fleetfed-enroll run --dir enroll"))
@click.option("--log-format", type=click.Choice(FORMATS), help="Log format.  [default: from the configuration file]")
@_dir_option
def run(directory: Path, log_format: str | None) -> None:
    """Run the enrollment service over HTTPS.

    Stop it with SIGTERM or Ctrl-C.
    """
    from fleetfed.cloud_coordinator.authority.enrollment.service import EnrollService
    from fleetfed.shared.node.service import run_program
    from fleetfed.shared.system.logs import configure_logging

    config = load(directory)
    configure_logging("enroll", log_format=log_format or config.log_format)
    with contextlib.closing(Enroller(config)) as enroller:
        run_program(config.state, lambda: EnrollService(enroller, config))


@cli.command(epilog=output.example("fleetfed-enroll sign d-07.request --out d-07.answer"))
@click.argument("request", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.option(
    "--out", type=click.Path(path_type=Path, dir_okay=False), required=True, help="Output file for the response."
)
@_dir_option
@output.json_option
def sign(request: Path, out: Path, directory: Path, as_json: bool) -> None:
    """Process a request file from a device that cannot reach the service."""
    from fleetfed.shared.trust.enrollment import ANSWER

    with request.open("rb") as file:
        data = file.read(MAX_REQUEST + 1)
    with open_enroller(directory) as enroller:
        try:
            answer = enroller.answer(data, now=unix_ms())
        except RemoteProtocolError as error:
            raise click.ClickException(f"rejected: {error}") from error
        body = ANSWER.open(answer, key=enroller.identity.key.public).body
    write_atomic(out, answer)
    if as_json:
        output.print_json({"id": body.id, "owner": body.owner, "site": body.site, "spent": body.spent, "out": out})
        return
    print(
        f"Wrote {out} for {body.id} (owner {body.owner}, site {body.site}). On the device, run: fleetfed-device "
        f"enroll --response {out.name}"
    )


@cli.command(
    epilog=output.example(
        "fleetfed-enroll revoke d-07 --config operator.toml", "fleetfed-enroll revoke --config o.toml"
    )
)
@click.argument("names", nargs=-1, metavar="[ID|SERIAL]...")
@_operator_option
@_dir_option
@output.json_option
def revoke(names: tuple[str, ...], operator: Path | None, directory: Path, as_json: bool) -> int:
    """Revoke devices, or resend the current revocation list.

    The command updates the signed revocation list, so that gateways and the coordinator reject the devices' updates. It
    also replaces the brokers' TLS revocation list and access list in one step. Without arguments, it resends the
    current list. The exit code is 1 if the list was not delivered.
    """
    from fleetfed.cloud_coordinator.authority.enrollment.broker_files import write_broker_files
    from fleetfed.sdk.client.trust_exchange import deliver_list, fetch_list

    now = unix_ms()
    with open_enroller(directory) as enroller:
        config = enroller.settings
        known = [enroller.imported_revocations(now=now)]
        if operator is not None:
            known.append(fetch_list(operator))
        others = tuple(each for each in known if each is not None)
        revoked, signed = enroller.revoke(list(names), now=now, others=others)
        if signed is None:
            raise ConfigError("no revocation list exists yet. Specify the ID or serial number that you want to revoke.")
        write_atomic(config.state / REVOCATIONS, signed)
        try:
            files = None if config.broker is None else write_broker_files(enroller, config.broker, now=now)
        finally:
            # Rounds must reject these devices even if something is wrong with the brokers' files.
            delivered, detail = deliver_list(operator, signed, again="fleetfed-enroll revoke --config operator.toml")
    code = 0 if delivered else output.EXIT_FAILED
    if as_json:
        output.print_json(
            {
                "revoked": [device.id for device in revoked],
                "delivered": delivered,
                "detail": detail,
                "list": config.state / REVOCATIONS,
                "files": files,
            }
        )
        return code
    for device in revoked:
        print(f"Revoked {device.id} (owner {device.owner}).")
    print(detail)
    if files is None:
        print(
            "No [broker] table in enroll.toml. To make brokers reject these devices, give them the output of "
            "`fleetfed-enroll files`."
        )
    else:
        print(f"{files}: acl, ca.pem and crl.pem are up to date.")
    return code


@cli.command(epilog=output.example("fleetfed-enroll files --out /etc/mosquitto/fleetfed"))
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Output directory.  [default: from enroll.toml]",
)
@click.option("--listed", is_flag=True, help="List every device in the access list.")
@_dir_option
@output.json_option
def files(out: Path | None, listed: bool, directory: Path, as_json: bool) -> None:
    """Regenerate a broker's access list, TLS authorities and TLS revocation lists."""
    from fleetfed.cloud_coordinator.authority.enrollment.broker_files import write_broker_files

    with open_enroller(directory) as enroller:
        wanted = enroller.settings.broker
        if out is not None:
            wanted = BrokerFiles(out=out, listed=listed, topic_prefix=wanted.topic_prefix if wanted else "")
        if wanted is None:
            raise ConfigError(f"{directory / SETTINGS} has no [broker] table. Add one, or specify --out DIR.")
        found = write_broker_files(enroller, wanted, now=unix_ms())
    if as_json:
        output.print_json({"files": sorted(found.iterdir())})
        return
    for path in sorted(found.iterdir()):
        print(path)


@cli.command(name="list", epilog=output.example("fleetfed-enroll list --owner ward-3"))
@click.option("--owner", help="Show only this owner's devices.")
@click.option("--site", help="Show only devices at this site.")
@_dir_option
@output.json_option
def list_(owner: str | None, site: str | None, directory: Path, as_json: bool) -> None:
    """List enrolled devices."""
    with open_enroller(directory) as enroller:
        rows = [
            (device, latest)
            for device, latest in enroller.devices()
            if owner in (None, device.owner) and site in (None, device.site)
        ]
    if as_json:
        output.print_json(
            {
                "devices": [
                    {
                        "id": device.id,
                        "owner": device.owner,
                        "site": device.site,
                        "serial": latest.serial,
                        "enrolled": device.enrolled,
                        "not_after": latest.not_after,
                        "spent": device.spent_rounds,
                        "revoked": device.revoked,
                    }
                    for device, latest in rows
                ]
            }
        )
        return
    output.table(
        ("id", "owner", "site", "serial>", "valid until", "spent>", "revoked"),
        (
            (d.id, d.owner, d.site, n.serial, output.when(n.not_after), _spent(d.spent_rounds), output.when(d.revoked))
            for d, n in rows
        ),
        empty="no devices",
        spare=("spent", "revoked", "owner"),
    )


def _spent(rounds: int) -> str:
    return "all" if rounds >= SPENT_ALL else str(rounds)


@cli.command(
    epilog=output.example(
        "fleetfed-enroll publish --config operator.toml", "fleetfed-enroll publish --file bundle.bin --days 7"
    )
)
@_operator_option
@click.option(
    "--file",
    "out",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the metadata to this file instead of sending it.",
)
@click.option(
    "--days", type=click.IntRange(1, 3650), default=METADATA_DAYS, show_default=True, help="Validity in days."
)
@_dir_option
@output.json_option
def publish(operator: Path | None, out: Path | None, days: int, directory: Path, as_json: bool) -> None:
    """Sign the latest revocations as trust metadata and send it to the coordinator.

    Run this command after revocations, or from a timer. Once a member has received this metadata, it requires a copy
    that has not expired.
    """
    from fleetfed.cloud_coordinator.authority.enrollment.authority import sign_metadata
    from fleetfed.sdk.client.trust_exchange import deliver_bundle

    if operator is None and out is None:
        raise click.UsageError("specify --config operator.toml or --file FILE")
    with open_enroller(directory) as enroller:
        bundle = sign_metadata(enroller, now=unix_ms(), days=days)
        version = enroller.revocations_version()
    if out is not None:
        write_atomic(out, bundle)
    else:
        assert operator is not None
        deliver_bundle(operator, bundle)
    if as_json:
        output.print_json({"revocations": version, "file": out})
        return
    where = f"was written to {out}" if out is not None else "is now active"
    print(f"Revocation list {version} {where}; valid for {days} days.")


# --- Tokens ----------------------------------------------------------------------------------------------------------

_UNITS: Final = {"h": DAY // 24, "d": DAY}


class _Lifetime(click.ParamType):  # type: ignore[type-arg]
    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        match = re.fullmatch(r"([1-9][0-9]{0,3})([hd])", value)
        if match is None or int(match[1]) * _UNITS[match[2]] > 366 * DAY:
            self.fail(f"{value!r}: expected hours or days, such as 12h or 7d (at most 366d)", param, ctx)
        return int(match[1]) * _UNITS[match[2]]


class _Spent(click.ParamType):  # type: ignore[type-arg]
    name = "rounds|all"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        if value == "all":
            return SPENT_ALL
        if not value.isdecimal() or int(value) > SPENT_ALL:
            self.fail(f"{value!r}: expected a number of rounds or 'all'", param, ctx)
        return int(value)


@cli.group(epilog=output.example("fleetfed-enroll token create --owner ward-3 --site north"))
def token() -> None:
    """Create, list and revoke one-time tokens."""


@token.command(
    name="create",
    epilog=output.example(
        "fleetfed-enroll token create --owner ward-3 --site north",
        "fleetfed-enroll token create --owner ward-3 --site north --count 20 --expires 12h",
        "fleetfed-enroll token create --owner ward-3 --site north --spent 40",
    ),
)
@click.option("--owner", required=True, help="Person or organization responsible for the device.")
@click.option("--site", required=True, help="The site that the device belongs to.")
@click.option("--expires", type=_Lifetime(), default="7d", show_default=True, help="How long the token is valid.")
@click.option(
    "--id", "device", default="", help="Device ID, starting with d-.  [default: derived from the device's key]"
)
@click.option("--count", type=click.IntRange(1, 1000), default=1, show_default=True, help="Number of tokens.")
@click.option(
    "--spent",
    type=_Spent(),
    help="Participations to record as already spent in the privacy ledger. Use 'all' if the hardware was enrolled "
    "before, and 0 otherwise.",
)
@click.option(
    "--tpm",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="Encrypt the token for one TPM. This file is the output of `fleetfed-device tpm`.",
)
@click.option(
    "--tpm-ca",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="The manufacturers' CA certificates, one of which must have issued the TPM's endorsement certificate.",
)
@_dir_option
@output.json_option
def create_token(
    owner: str,
    site: str,
    expires: int,
    device: str,
    count: int,
    spent: int | None,
    tpm: Path | None,
    tpm_ca: Path | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Create a one-time enrollment token.

    Each token enrolls one device for the given owner and site. The token is shown only once and is not stored.
    """
    from fleetfed.cloud_coordinator.authority.enrollment.endorsement import EndorsedTpm

    if device and count > 1:
        raise click.UsageError("--id applies to a single token and cannot be combined with --count")
    if (tpm is None) != (tpm_ca is None) or (tpm and count > 1):
        raise click.UsageError("--tpm and --tpm-ca need each other, and cannot be combined with --count")
    endorsed = EndorsedTpm(tpm, tpm_ca) if tpm and tpm_ca else None
    with open_enroller(directory) as enroller:
        made = [
            enroller.create_token(owner=owner, site=site, lifetime=expires, now=unix_ms(), device=device, spent=spent)
            for _ in range(count)
        ]
    if endorsed is not None:
        made = [dataclasses.replace(each, text=endorsed.bind(each.text)) for each in made]
    if as_json:
        output.print_json({"tokens": [{"token": each.text, **_token_row(each.token)} for each in made]})
        return
    for each in made:
        print(each.text)
    click.echo(
        f"Each token enrolls one device and is valid until {output.when(made[0].token.expires)}. Tokens are shown "
        "only once.",
        err=True,
    )


@token.command(name="list", epilog=output.example("fleetfed-enroll token list --open"))
@click.option("--open", "only_open", is_flag=True, help="Show only tokens that can still be used.")
@_dir_option
@output.json_option
def list_tokens(only_open: bool, directory: Path, as_json: bool) -> None:
    """List tokens by label."""
    now = unix_ms()
    with open_enroller(directory) as enroller:
        tokens = [each for each in enroller.tokens() if not only_open or _token_state(each, now) == "open"]
    if as_json:
        output.print_json({"tokens": [{**_token_row(each), "state": _token_state(each, now)} for each in tokens]})
        return
    output.table(
        ("label", "owner", "site", "state", "expires", "used by"),
        ((t.label, t.owner, t.site, _token_state(t, now), output.when(t.expires), t.used_by) for t in tokens),
        empty="no tokens",
        spare=("expires", "owner"),
    )


@token.command(name="revoke", epilog=output.example("fleetfed-enroll token revoke 5e884898da"))
@click.argument("labels", nargs=-1, required=True, metavar="LABEL...")
@_dir_option
@output.json_option
def revoke_tokens(labels: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Revoke unused tokens."""
    with open_enroller(directory) as enroller:
        enroller.revoke_token(*labels, now=unix_ms())
    if as_json:
        output.print_json({"revoked": list(labels)})
        return
    for label in labels:
        print(f"{label} was revoked")


def _token_row(each: Token) -> dict[str, object]:
    return {
        "label": each.label,
        "owner": each.owner,
        "site": each.site,
        "id": each.device,
        "expires": each.expires,
        "used": each.used,
        "used_by": each.used_by,
        "revoked": each.revoked,
    }


def _token_state(each: Token, now: int) -> str:
    if each.used:
        return "used"
    if each.revoked:
        return "revoked"
    return "open" if now < each.expires else "expired"

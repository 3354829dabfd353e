"""`fleetfed keys`: issue and list identities. See `policy` and `trust` for trust metadata."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click

from fleetfed.cli import exits, output
from fleetfed.cli.keys import policy as keys_policy
from fleetfed.cli.keys import trust
from fleetfed.cli.keys.trust import open_owners
from fleetfed.cli.options import durations
from fleetfed.cli.options.common import combined, key_directory_option
from fleetfed.cli.options.data import encoding_option
from fleetfed.cli.options.model_files import imported
from fleetfed.cloud_coordinator.authority.keys.issued import IssuedIdentity
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.memberlist import MEMBER_COLUMNS, read_members
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole
from fleetfed.cloud_coordinator.authority.keys.policy import first_policy
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust, update_trust
from fleetfed.shared import config
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.data.config import DEFAULT_ENCODING
from fleetfed.shared.trust.expiry import EXPIRY_NOTICE_MS, UNLIMITED_LIFETIME_DAYS, is_limited
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.policy import DEFAULT_MINIMUM_COHORT
from fleetfed.shared.wire import limits

F = TypeVar("F", bound=Callable[..., Any])

_EXISTING_FILE = click.Path(path_type=Path, dir_okay=False, exists=True)
_PUBLISH_DATES_MESSAGE = "To update the dates that `round status` warns of, run: fleetfed keys publish"
_IDENTITY_COLUMNS = ("id", "role", "site", "owner", "valid until", "revoked")
_CERTIFICATE_DAYS_TYPE = durations.days(max_days=UNLIMITED_LIFETIME_DAYS)


@click.group(
    epilog=output.example(
        "fleetfed keys init --fleet demo",
        "fleetfed keys issue g-north --role gateway --site north",
        "fleetfed keys issue d-07 --role device --site north",
    )
)
def keys() -> None:
    """Manage the fleet's keys and policy, and issue identities by hand."""


keys.add_command(keys_policy.policy)
keys.add_command(trust.set_passphrase)
for _command in (trust.sign, trust.renew_metadata, trust.rotate, trust.publish, trust.status):
    keys.add_command(_command)


def _parse_threshold(ctx: click.Context, param: click.Parameter, value: str) -> tuple[int, int]:
    """Parse a threshold such as ``2/3``: two of three keys must sign."""
    threshold, _, count = value.partition("/")
    if not (threshold.isdigit() and count.isdigit() and 1 <= int(threshold) <= int(count) <= 16):
        raise click.BadParameter(f"{value!r}: expected THRESHOLD/KEYS, such as 2/3", ctx, param)
    return int(threshold), int(count)


def _keys_option(name: str, text: str) -> Callable[[F], F]:
    return click.option(name, callback=_parse_threshold, default="2/3", metavar="K/N", show_default=True, help=text)


key_options = combined(
    click.option(
        "--minimum-cohort",
        type=click.IntRange(1, limits.MAX_COHORT_DEVICES),
        default=DEFAULT_MINIMUM_COHORT,
        show_default=True,
        help="Minimum number of devices in a secure sum. Every site needs this many. With 1, updates are not masked.",
    ),
    click.option(
        "--allow-plain",
        is_flag=True,
        help="Allow rounds without secure aggregation, in which gateways can read updates.",
    ),
    _keys_option("--root-keys", "Signature threshold and number of root keys."),
    _keys_option("--targets-keys", "Signature threshold and number of targets keys."),
    trust.passphrase_option,
    click.option("--coordinator-key", default="", metavar="URI", help="Use this PKCS#11 key for the coordinator."),
)


def create_keys(
    directory: Path,
    fleet: str,
    model: Path | None,
    *,
    minimum_cohort: int,
    allow_plain: bool,
    root_keys: tuple[int, int],
    targets_keys: tuple[int, int],
    passphrase: bool,
    coordinator_key: str,
    issue_others: Callable[[Keyring], None] = lambda _: None,
) -> tuple[Keyring, Owners]:
    """Create a key directory from `key_options`, with a coordinator, an operator, and ``issue_others``' members.

    Raises:
        ConfigError: The directory has keys, or an argument is invalid.
    """
    with imported(model) as source:
        initial_policy = first_policy(model=source, minimum_cohort=minimum_cohort, allow_plain=allow_plain)
    if coordinator_key:
        # Open the key first, so that a wrong URI does not leave an incomplete key directory.
        SigningKey.open(coordinator_key)
    secret = trust.new_passphrase(passphrase)
    keyring = Keyring.create(directory, fleet, now=unix_ms(), passphrase=secret)
    keyring.issue(
        [
            NewMember(id="coordinator", role=MemberRole.COORDINATOR, key=coordinator_key),
            NewMember(id="operator", role=MemberRole.OPERATOR),
        ],
        now=unix_ms(),
    )
    issue_others(keyring)
    owners = make_trust(
        keyring, now=unix_ms(), policy=initial_policy, root=root_keys, targets=targets_keys, passphrase=secret
    )
    return keyring, owners


@keys.command(
    epilog=output.example("fleetfed keys init --fleet demo", "fleetfed keys init --fleet lab --minimum-cohort 3")
)
@click.option("--fleet", required=True, help="Name of the fleet. It appears in every MQTT topic.")
@click.option(
    "--model",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Pin the architecture of this model.  [default: the first published model]",
)
@key_options
@click.option(
    "--keys",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("keys"),
    show_default=True,
    help="Key directory to create.",
)
@output.json_option
def init(fleet: str, model: Path | None, directory: Path, as_json: bool, **settings: Any) -> None:
    """Create the keys for a fleet without a hub. Most fleets start with `fleetfed init` instead.

    The command creates the fleet's authority, its trust metadata, its TLS authority, and identities for a coordinator
    and a first operator.

    The initial policy enforces secure aggregation. Use `fleetfed keys policy` to view or change it.
    """
    keyring, owners = create_keys(directory, fleet, model, **settings)
    members = keyring.members
    policy = owners.policy
    keys_policy.warn_of_plain_rounds(policy)
    root_keys = settings["root_keys"]
    targets_keys = settings["targets_keys"]
    passphrase = settings["passphrase"]
    if as_json:
        output.print_json(
            {
                "fleet": fleet,
                "authority": keyring.authority_key,
                "members": _rows(keyring, members),
                "offline_keys": owners.offline_keys,
            }
        )
        return
    print(f"Created the authority for fleet {fleet} in {directory}. Back it up, and never copy it to a device.")
    _print_table(members)
    if policy.minimum_cohort > 1:
        rounds = "plain rounds and" if settings["allow_plain"] else "only"
        print(f"\nThe policy allows {rounds} secure sums of {policy.minimum_cohort} or more devices per site.")
    protection = "with one passphrase (`fleetfed keys passphrase` changes it)" if passphrase else "without passphrases"
    print(f"\n{len(owners.offline_keys)} offline keys are in {owners.offline_keys[0].parent}, {protection}.")
    print(
        "Give each key to a different person on separate storage, and leave none on this machine.\nChanging the "
        f"owners takes {root_keys[0]} of {root_keys[1]} root keys. Changing the policy takes {targets_keys[0]} of "
        f"{targets_keys[1]} targets keys."
    )
    print(
        "\nNext: fleetfed keys issue broker --role broker --host BROKER-HOST\n"
        "      fleetfed keys issue g-north --role gateway --site north\n"
        "      fleetfed keys issue d-01 --role device --site north"
    )


@keys.command(
    epilog=output.example(
        "fleetfed keys issue d-07 --role device --site north --owner ward-3",
        "fleetfed keys issue d --role device --site north --count 50",
        "fleetfed keys issue --csv fleet.csv --role device",
        "fleetfed keys issue broker --role broker --host mqtt.example.org",
        "fleetfed keys issue bob --role viewer",
        "fleetfed keys issue carol --role operator --site north",
    )
)
@click.argument("member", required=False, metavar="[ID]")
@click.option("--role", type=click.Choice([role.value for role in MemberRole]), help="Role of the member.")
@click.option("--site", help="Site that a device belongs to, that a gateway serves, or that an operator is limited to.")
@click.option("--upstream", help="Upstream site of a gateway.  [default: the coordinator's]")
@click.option("--owner", default="", help="Person or organization responsible for the member.")
@click.option(
    "--valid-for",
    "days",
    type=_CERTIFICATE_DAYS_TYPE,
    default=f"{UNLIMITED_LIFETIME_DAYS}d",
    show_default=True,
    metavar="DURATION",
    help="Validity in days, such as 90d.",
)
@click.option(
    "--host", "hosts", multiple=True, help="Hostname or address of a broker or enrollment service. Repeatable."
)
@click.option(
    "--listener",
    type=click.Choice([listener.value for listener in BrokerPort]),
    help="Clients that the broker's port serves. Devices may connect to a site listener, but not to a cloud listener.",
)
@click.option("--member-key", "key", metavar="URI", help="Certify this PKCS#11 key instead of generating a key file.")
@click.option("--count", type=click.IntRange(1, 100_000), help="Issue this many identities: ID-1, ID-2, …")
@click.option(
    "--csv",
    "table",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help=f"Issue one identity per row of a CSV file with the columns {', '.join(MEMBER_COLUMNS)}. Only id is required.",
)
@encoding_option
@key_directory_option
@output.json_option
def issue(
    member: str | None,
    role: str | None,
    site: str | None,
    upstream: str | None,
    owner: str,
    days: int,
    hosts: tuple[str, ...],
    listener: str | None,
    key: str | None,
    count: int | None,
    table: Path | None,
    encoding: str,
    directory: Path,
    as_json: bool,
) -> int:
    """Issue identities and write their directories to identities/ in the key directory.

    The exit code is 1 if a new coordinator or enrollment service is not trusted yet, because signatures are missing.
    """
    if (member is None) == (table is None):
        raise click.UsageError("specify either an ID or --csv FILE")
    if table is not None and count is not None:
        raise click.UsageError("--count requires an ID and cannot be combined with --csv")
    if key is not None and (table is not None or count is not None):
        raise click.UsageError("--member-key applies to one identity and cannot be combined with --count or --csv")
    defaults: dict[str, object] = {"owner": owner, "days": days, "hosts": list(hosts)}
    overrides = {"role": role, "site": site, "upstream": upstream, "listener": listener, "key": key}
    defaults |= {name: value for name, value in overrides.items() if value is not None}
    if table is not None:
        new_members = read_members(table, defaults, encoding or DEFAULT_ENCODING)
    else:
        names = [member]
        if count is not None:
            width = len(str(count))
            names = [f"{member}-{number:0{width}d}" for number in range(1, count + 1)]
        new_members = [config.build(NewMember, {**defaults, "id": name}, where="keys issue") for name in names]
    keyring, _ = open_owners(directory)
    if as_json or len(new_members) < 20:
        members = keyring.issue(new_members, now=unix_ms())
    else:
        with click.progressbar(length=len(new_members), label="Issuing") as bar:
            members = keyring.issue(new_members, now=unix_ms(), progress=lambda _: bar.update(1))
    missing = update_trust(keyring, members, now=unix_ms())
    has_service = any(identity.role in (MemberRole.COORDINATOR, MemberRole.ENROLLER) for identity in members)
    exit_code = exits.FAILED if missing and has_service else 0
    if as_json:
        output.print_json({"members": _rows(keyring, members), "missing": missing})
        return exit_code
    _print_table(members)
    trust.print_missing(missing)
    _print_next_steps(keyring, members, directory)
    return exit_code


def _print_next_steps(keyring: Keyring, members: Sequence[IssuedIdentity], directory: Path) -> None:
    first_directory = keyring.identity_directory(members[0].id)
    if len(members) == 1:
        print(f"\n{first_directory}: copy it to its machine over a secure channel.")
    else:
        print(f"\n{first_directory.parent}: copy each directory to its machine over a secure channel.")
    if Network.load(directory).hub:
        print("Then run `fleetfed keys publish`, which updates the brokers.")
    elif any(member.role is not MemberRole.BROKER for member in members):
        print("Then regenerate the broker's access list (`fleetfed broker render`) and reload the broker (SIGHUP).")
        if any(member.role is MemberRole.GATEWAY for member in members):
            print("If the coordinator has its identity already, run `fleetfed keys publish` to send it the new sites.")
    if any(is_limited(member.not_before, member.not_after) for member in members):
        print(_PUBLISH_DATES_MESSAGE)


@keys.command(
    epilog=output.example(
        "fleetfed keys renew-certificates", "fleetfed keys renew-certificates g-north --valid-for 36500d"
    )
)
@click.argument("names", nargs=-1, metavar="[ID]...")
@click.option(
    "--valid-for",
    "days",
    type=_CERTIFICATE_DAYS_TYPE,
    metavar="DURATION",
    help="Validity in days, such as 90d.  [default: as long as before]",
)
@key_directory_option
@output.json_option
def renew_certificates(names: tuple[str, ...], days: int | None, directory: Path, as_json: bool) -> None:
    """Renew expiring certificates under the same IDs and keys.

    Without arguments, the command renews all that have expired or expire within 60 days.
    The key directory's audit.jsonl records renewals.
    """
    keyring = Keyring.load(directory)
    now = unix_ms()
    names = names or tuple(
        expiry.name for expiry in keyring.expiries() if expiry.serial and expiry.at - now <= EXPIRY_NOTICE_MS
    )
    members = keyring.extend(names, now=now, days=days) if names else ()
    if as_json:
        output.print_json({"members": _rows(keyring, members)})
    elif members:
        _print_table(members)
        print(f"\nCopy the files in {keyring.identity_directory('ID')} over each member's identity, and restart it.")
        print(_PUBLISH_DATES_MESSAGE)
    else:
        print("No certificate expires within 60 days.")


@keys.command(epilog=output.example("fleetfed keys crl"))
@key_directory_option
@output.json_option
def crl(directory: Path, as_json: bool) -> None:
    """Write the brokers' TLS revocation lists again.

    The lists need no renewal. Run this command if a list is lost, or after you remove an external CA.
    """
    keyring = Keyring.load(directory)
    keyring.write_crl(now=unix_ms())
    files = {listener.value: keyring.crl_file(listener) for listener in BrokerPort}
    if as_json:
        output.print_json({"files": files})
        return
    for listener, path in files.items():
        print(f"{path}: for {listener} brokers")


@keys.command(name="add-ca", epilog=output.example("fleetfed keys add-ca acme --chain acme.pem --crl acme.crl"))
@click.argument("name")
@click.option(
    "--chain", type=_EXISTING_FILE, required=True, help="The CA's certificate and those above it, in PEM format."
)
@click.option("--crl", "revoked", type=_EXISTING_FILE, required=True, help="The CA's current revocation list.")
@click.option(
    "--listener",
    type=click.Choice([listener.value for listener in BrokerPort]),
    default=BrokerPort.SITE.value,
    show_default=True,
    help="The brokers that accept the CA's certificates.",
)
@key_directory_option
@output.json_option
def add_ca(name: str, chain: Path, revoked: Path, listener: str, directory: Path, as_json: bool) -> None:
    """Accept TLS client certificates from your own CA.

    Run the command again with the same name whenever the CA publishes a new revocation list.
    """
    keyring = Keyring.load(directory)
    port = BrokerPort(listener)
    keyring.add_ca(name, chain, revoked, port, now=unix_ms())
    files = {"ca": directory / "tls" / f"bundle-{port}.crt", "crl": keyring.crl_file(port)}
    if as_json:
        output.print_json(files)
    elif Network.load(directory).hub:
        print("To update the brokers, run: fleetfed keys publish")
    else:
        print(f"Copy {files['ca']} and {files['crl']} to the {port} brokers as ca.pem and crl.pem, and restart them.")
        print(_PUBLISH_DATES_MESSAGE)


@keys.command(name="list", epilog=output.example("fleetfed keys list --site north"))
@click.option(
    "--role", type=click.Choice([role.value for role in MemberRole]), help="Show only identities with this role."
)
@click.option("--site", help="Show only identities at this site.")
@key_directory_option
@output.json_option
def list_(role: str | None, site: str | None, directory: Path, as_json: bool) -> None:
    """List the identities that the key directory has issued.

    Devices that joined with an invitation generate their own keys. `fleetfed members` lists those too.
    """
    keyring = Keyring.load(directory)
    members = [
        member
        for member in keyring.members
        if (role is None or member.role == role) and (site is None or member.site == site)
    ]
    if as_json:
        output.print_json({"fleet": keyring.fleet, "members": _rows(keyring, members)})
    else:
        _print_table(members)


def _rows(keyring: Keyring, members: tuple[IssuedIdentity, ...] | list[IssuedIdentity]) -> list[dict[str, object]]:
    return [
        {
            "id": member.id,
            "role": member.role,
            "site": member.site,
            "upstream": member.upstream,
            "owner": member.owner,
            "serial": member.serial,
            "not_before": member.not_before,
            "not_after": member.not_after,
            "revoked": member.revoked,
            "directory": keyring.identity_directory(member.id),
        }
        for member in members
    ]


def _print_table(members: tuple[IssuedIdentity, ...] | list[IssuedIdentity]) -> None:
    output.table(
        ("serial>", *_IDENTITY_COLUMNS),
        ((m.serial, m.id, m.role, m.site, m.owner, output.when(m.not_after), output.when(m.revoked)) for m in members),
        empty="no such identities in the key directory. `fleetfed members` lists the devices that have joined",
    )

"""`fleetfed fleet`: show gateways and devices, and quarantine or withdraw devices."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from fleetfed.cli import exits, output
from fleetfed.cli.members.fleet_listings import (
    NO_GATEWAY_STATE,
    UNREPORTED_STATE,
    ask_hub,
    device_table,
    list_devices,
    list_sites,
    show_member,
    state_of,
)
from fleetfed.cli.options.common import key_directory_option, operator_of_fleet
from fleetfed.cli.options.control import ask, control_options, operator_config
from fleetfed.cli.options.names import delete_name, names_to_show, to_member_id
from fleetfed.shared.assignments import parse_labels
from fleetfed.shared.clock import format_duration
from fleetfed.shared.control import aborts, commands
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.control.replies import DeviceRow, Withdrawal, Withdrawals
from fleetfed.shared.control.sites import describe_sites
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console
from fleetfed.shared.trust.device_names import with_name
from fleetfed.shared.wire.devices import DeviceOutcome
from fleetfed.shared.wire.messages import MemberState, SiteState

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring

_LEADING_FIELDS = ("id", "name", "kind", "state", "since")


@click.group(
    epilog=output.example("fleetfed fleet list", "fleetfed fleet show g-north", "fleetfed fleet unquarantine d-07")
)
def fleet() -> None:
    """Inspect sites and devices, and exclude devices.

    Specify a device by its ID or by its name.
    """


@fleet.command(name="list", epilog=output.example("fleetfed fleet list", "fleetfed fleet list --json"))
@control_options
@output.json_option
def list_(config: Path, timeout: float, as_json: bool) -> None:
    """List the sites as a tree, with their states and their own devices.

    A site is "down" if its gateway is not connected, and "unreachable" if it is behind a parent that is down. It is
    "invited" until it first connects. "no_devices" means that its gateway has none of the site's usual devices.

    "enrolled" counts a site's devices at the hub, and "devices" counts those that its gateway reports. A site with
    enrolled devices stays listed as "no_gateway" after its gateway is revoked.
    """
    result = list_sites(config, timeout=timeout)
    if as_json:
        output.print_json(result)
        return
    rows = [_site_cells(site) for site in result["gateways"]]
    for site, enrolled in result.get("sites_without_gateway", {}).items():
        rows.append((site, NO_GATEWAY_STATE, "", enrolled, 0, 0, 0, 0, "", "", "move or revoke its devices"))
    output.table(
        (
            "site",
            "state",
            "gateway",
            "enrolled>",
            "devices>",
            "ready>",
            "sleeping>",
            "lost>",
            "model_version>",
            "last_contact",
            "notes",
        ),
        rows,
        empty="the fleet has no site yet",
        spare=("model_version", "sleeping", "gateway"),
    )


def _site_cells(site: Table) -> tuple[object, ...]:
    return (
        "  " * site["depth"] + site["site"],
        site["state"],
        site["id"],
        site.get("enrolled"),
        site["devices"],
        site["ready"],
        site["sleeping"],
        site["lost"],
        site["model_version"],
        _last_contact(site),
        _site_notes(site),
    )


def _last_contact(site: Table) -> str:
    if site["state"] in (SiteState.DOWN, SiteState.UNREACHABLE):
        return output.when(site["last_contact"])
    return "never" if site["state"] == SiteState.INVITED else "now"


def _site_notes(site: Table) -> str:
    notes = []
    if site["state"] == SiteState.UNREACHABLE:
        notes.append(f"behind {site['parent']}")
    if site["state"] == SiteState.NO_DEVICES:
        notes.append("none of its usual devices is connected")
    unreported = site.get("enrolled", 0) - site.get("devices", 0)
    if unreported > 0:
        notes.append(f"{unreported} {UNREPORTED_STATE}")
    return ", ".join([*notes, *site["notes"]])


@fleet.command(
    epilog=output.example(
        "fleetfed fleet devices",
        "fleetfed fleet devices --site north --state lost",
        "fleetfed fleet devices --label class=pi5 --outcome declined --json",
    )
)
@click.option("--site", default="", help="Show only devices at this site.")
@click.option(
    "--state",
    type=click.Choice([*(state.value for state in MemberState), UNREPORTED_STATE]),
    help="Show only devices in this state.",
)
@click.option(
    "--label", "labels", multiple=True, metavar="NAME=VALUE", help="Show only devices with this label. Repeatable."
)
@click.option(
    "--outcome",
    type=click.Choice([outcome.value for outcome in DeviceOutcome]),
    help="Show only devices whose last round had this outcome.",
)
@click.option(
    "--reason", default="", help="Show only devices that declined, were rejected or are not ready for this reason."
)
@click.option(
    "--search", default="", metavar="TEXT", help="Show only devices with TEXT in their name, ID, site or labels."
)
@click.option(
    "--software", default="", metavar="VERSION", help="Show only devices that last ran this FleetFed version."
)
@click.option("--behind", is_flag=True, help="Show only devices that have not received their release.")
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    help="Maximum number of devices to list.",
)
@control_options
@output.json_option
def devices(
    site: str,
    state: str | None,
    labels: tuple[str, ...],
    outcome: str | None,
    reason: str,
    search: str,
    software: str,
    behind: bool,
    limit: int,
    config: Path,
    timeout: float,
    as_json: bool,
) -> None:
    """List devices with their state, last round, clock and speed.

    Devices with problems are listed first. The "training" column shows how long a device needs for a full round of
    training. Stragglers send partial work when their time runs out. The "release" column shows the released
    version that a device last received. The device may still hold it back.

    A device is "unreported" if it is enrolled at the hub, but no gateway reports it at its site.

    The list can lag by seconds at small sites and by minutes at large ones.
    """
    selected_labels = parse_labels(labels)
    query = commands.ListDevices(
        site=site,
        state=state or "",
        outcome=outcome or "",
        reason=reason,
        labels=selected_labels,
        search=search,
        software=software,
        behind=behind,
        limit=limit,
    )
    hub = ask_hub(config)
    names = hub.names
    listing = list_devices(config, query, hub, timeout=timeout)
    if as_json:
        tables = [device_table(row, names) for row in listing.devices]
        output.print_json(hub.marked(to_table(listing) | {"devices": tables}))
        return
    rows = listing.devices
    output.table(
        (
            "device",
            "site",
            "state",
            "round>",
            "outcome",
            "notes",
            "training>",
            "release>",
            "labels",
            "version>",
            "heard",
            "software",
        ),
        (
            (
                with_name(row.id, names),
                row.site,
                state_of(row),
                row.round or "-",
                _outcome(row),
                ", ".join(row.notes),
                _format_work_time(row.work_time),
                row.release or "-",
                " ".join(f"{name}={value}" for name, value in row.labels.items()),
                row.version or "-",
                output.when(max(row.heard or 0, row.since or 0)),
                row.software,
            )
            for row in rows
        ),
        empty="no device matches",
        spare=("software", "heard", "version", "labels", "training", "release"),
    )
    for line in describe_sites(listing.sites_not_ready):
        console.print_lines(f"{line}, so its devices may be missing or out of date")
    if listing.matched > len(rows):
        console.print_lines(
            f"Showing {len(rows)} of {listing.matched} devices. Raise --limit to see more, or filter with options "
            "such as --site."
        )
    if listing.counts.software:
        versions = [f"{name} ({count:,})" for name, count in listing.counts.software.items()]
        console.print_lines(f"software: {', '.join(versions)}")
    if listing.counts.reason:
        console.print_lines(f"reasons: {aborts.format_counts(listing.counts.reason)}")


def _table_with_name(row: object, device: str, names: Mapping[str, str]) -> Table:
    """Return a reply about a device as a table, with its name if it has one."""
    table = to_table(row)
    if device in names:
        table["name"] = names[device]
    return table


def _format_work_time(milliseconds: int) -> str:
    if not milliseconds:
        return "-"
    return format_duration(milliseconds) if milliseconds >= 1000 else "< 1 s"


def _outcome(row: DeviceRow) -> str:
    """Return how a device's last round ended, with the reason."""
    if row.outcome == DeviceOutcome.NONE:
        return "-"
    return f"{row.outcome}: {row.reason}" if row.reason else str(row.outcome)


@fleet.command(epilog=output.example("fleetfed fleet show north", "fleetfed fleet show d-07 --json"))
@click.argument("member")
@control_options
@output.json_option
def show(member: str, config: Path, timeout: float, as_json: bool) -> None:
    """Show a device, or a site and its devices. Specify a site by its name or by its gateway's ID."""
    hub = ask_hub(config)
    shown = show_member(config, member, hub, timeout=timeout)
    if as_json:
        output.print_json(hub.marked(shown))
    elif shown["kind"] == "device":
        _print_device(shown)
    else:
        _print_site(shown, hub.names)


def _print_device(device: Table) -> None:
    shown = dict(device)
    if offset := device.get("clock_offset"):
        shown["clock_offset"] = f"{format_duration(offset)} {'ahead' if offset > 0 else 'behind'}"
    if "notes" in device:
        shown["notes"] = ", ".join(device["notes"])
    output.pairs(shown, first=_LEADING_FIELDS)


def _print_site(site: Table, names: Mapping[str, str]) -> None:
    shown = site | {"notes": _site_notes(site)}
    del shown["members"]
    output.pairs({name: value for name, value in shown.items() if value != ""}, first=_LEADING_FIELDS)
    if site["members"]:
        output.table(
            ("id", "site", "state", "since", "software"),
            (
                (with_name(row["id"], names), row["site"], row["state"], output.when(row["since"]), row["software"])
                for row in site["members"]
            ),
        )


@fleet.command(
    epilog=output.example("fleetfed fleet quarantine", "fleetfed fleet quarantine d-07 --reason 'sensor is broken'")
)
@click.argument("device", required=False)
@click.option("--reason", default="", help="Reason to record for the quarantine.")
@control_options
@output.json_option
def quarantine(device: str | None, reason: str, config: Path, timeout: float, as_json: bool) -> None:
    """Quarantine DEVICE, or list the quarantined devices.

    A quarantine takes effect in the next round. In plain rounds, devices that repeatedly send
    outliers are quarantined automatically (see [rounds.quarantine]).
    """
    if device is not None:
        device = to_member_id(device, config, timeout=timeout)
        result = ask(
            config,
            commands.QuarantineDevice(id=device, reason=reason or commands.QuarantineDevice.reason),
            timeout=timeout,
        )
        if as_json:
            output.print_json(result)
        else:
            print(
                f"{device} is quarantined, starting with the next round. To undo this, run `fleetfed fleet "
                f"unquarantine {device}`."
            )
            if not result.known:
                click.secho(
                    f"  No gateway lists {device}, and it has sent no update. Check the id.", fg="yellow", err=True
                )
            output.warn_below_cohort(result.below_cohort)
        return
    rows = ask(config, commands.ListGateways(), timeout=timeout).quarantined
    names = names_to_show(config) if rows else {}
    if as_json:
        output.print_json({"quarantined": [_table_with_name(row, row.device, names) for row in rows]})
        return
    output.table(
        ("device", "since", "round>", "by", "reason"),
        (
            (with_name(row.device, names), output.when(row.since), row.round, row.by or "the coordinator", row.reason)
            for row in rows
        ),
        empty="no device is quarantined",
    )


@fleet.command(epilog=output.example("fleetfed fleet unquarantine d-07"))
@click.argument("device")
@control_options
@output.json_option
def unquarantine(device: str, config: Path, timeout: float, as_json: bool) -> None:
    """Lift a device's quarantine and clear its strikes.

    The device can participate again in the next round.
    """
    device = to_member_id(device, config, timeout=timeout)
    result = ask(config, commands.UnquarantineDevice(id=device), timeout=timeout)
    if as_json:
        output.print_json(result)
    else:
        print(
            f"{device} can participate again, starting with the next round, unless it is revoked or locked out. "
            f"To end a lockout, run `fleetfed revoke --undo {device}`."
        )


@fleet.command(epilog=output.example("fleetfed fleet withdraw d-07"))
@click.argument("device")
@click.option("--revoke/--no-revoke", default=None, help="Also revoke the device.  [default: ask]")
@key_directory_option
@control_options
@output.json_option
def withdraw(device: str, revoke: bool | None, directory: Path, config: Path, timeout: float, as_json: bool) -> int:
    """Delete DEVICE's record and name, and show the last model version without its updates.

    The device is quarantined, which keeps it out of rounds until you revoke it. Revoking needs the key directory. No
    round may be open.
    """
    from fleetfed.cli.members.command import revoke_members
    from fleetfed.sdk.client.revoke_plan import plan_revocation

    device = to_member_id(device, config, timeout=timeout)
    keyring = _issuing_keyring(device, directory, config) if revoke else None
    if keyring is not None:
        # The withdrawal cannot be undone either, so the revocation's checks come before it.
        plan_revocation(keyring, [device], operator_of_fleet(config, keyring.fleet))
    try:
        result = ask(config, commands.WithdrawDevice(id=device), timeout=timeout)
    except RejectedError as error:
        # Retry deleting the name, because the hub may have been down during the first withdrawal.
        if error.label == "already_withdrawn":
            delete_name(device, config)
        raise
    is_name_deleted = delete_name(device, config)
    if not as_json:
        _show_withdrawals(result, operator_config(config).task)
        if revoke is None and sys.stdin.isatty():
            with suppress(ConfigError):
                keyring = _issuing_keyring(device, directory, config)
                revoke = click.confirm(f"Revoke {device} now? This cannot be undone.")
    revocation = revoke_members(keyring, [device], config) if keyring and revoke else None
    code = revocation.exit_code if revocation else 0
    unquarantine = f"fleetfed fleet unquarantine {device} --config {config}"
    if as_json:
        output.print_json({**to_table(result), "revocation": revocation})
    elif revocation is not None:
        revocation.show()
        if not code:
            print(f"To delete its last entry, run: {unquarantine}")
    else:
        if not any(withdrawal.contributions for withdrawal in (result, *result.other_tasks.values())):
            print(f"Check the id. If it is wrong, run `fleetfed fleet unquarantine {device}`, and do not revoke it.")
        console.print_lines(
            f"{device} is quarantined, but not revoked. To revoke it, run:",
            f"  fleetfed revoke {device} --config {config}",
            f"  {unquarantine}",
        )
    return code if is_name_deleted else exits.FAILED


def _issuing_keyring(device: str, directory: Path, config: Path) -> Keyring:
    """Return the key directory that can revoke a device. Raise `ConfigError` if there is none."""
    from fleetfed.cli.members.command import find_keyring

    keyring = find_keyring(directory, config)
    if keyring is None:
        raise ConfigError(
            f"revoking needs the key directory, but {directory} does not exist. Check --keys, or omit --revoke."
        )
    is_issued = any(
        member.id == device and member.role == "device" and not member.revoked for member in keyring.members
    )
    if not is_issued and not operator_config(config).hub:
        raise ConfigError(f"{directory} has no valid identity of a device {device}. Check --keys, or omit --revoke.")
    return keyring


def _show_withdrawals(result: Withdrawals, current_task: str) -> None:
    console.print_lines(
        *_withdrawal_lines(result, current_task if result.other_tasks else ""),
        *(
            f"[{task}] {line}"
            for task, withdrawal in result.other_tasks.items()
            for line in _withdrawal_lines(withdrawal, task)
        ),
    )


def _withdrawal_lines(result: Withdrawal, task: str = "") -> Iterator[str]:
    device = result.device
    version = result.last_version_without
    if result.contributions:
        yield f"Deleted the record of {device}. Rounds with its updates: {result.contributions}."
        yield f"Version {version} is the last version before its first update."
        if result.kept:
            command = f"fleetfed model rollback {version}{f' --task {task}' if task else ''}"
            yield f"That version's file is still kept. To return to it, run `{command}`."
            yield "That does not change the applications' release. Pass the new version to `fleetfed release promote`."
        else:
            yield "That version's file is no longer kept (storage.keep_versions). Publish it from a backup."
    else:
        yield f"There is no record of an update from {device}."
    if result.uncertain:
        yield "The records of some rounds were lost in a restore. Versions from those rounds may contain its updates."

"""Name what a revocation would revoke, and the members that it leaves without a gateway. Nothing here changes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.revoke_plan import RevocationPlan
from fleetfed.shared.errors import ConfigError, FleetFedError
from fleetfed.shared.trust.admission import label_of, number_of
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION, RevokedSerials
from fleetfed.shared.wire.hub import EnrolledRow, FindDevices, HubReply, ListEnrollments
from fleetfed.shared.wire.topics import CLOUD_SITE

LOCKOUT_RESTART_NOTE: Final = "A lockout restarts the device's broker, so all members of that broker reconnect."


@dataclass(frozen=True, slots=True, kw_only=True)
class Preview:
    """The result of `fleetfed revoke --check`, as ``--json`` prints it.

    Attributes:
        changed: Whether the command would revoke, cancel or lock out anything new.
        would_revoke: The IDs and invitations' labels that are not revoked yet. A serial number stands for a device
            that the hub does not list.
        detail: The same for a person, with the members that would lose their gateway.
    """

    changed: bool
    would_revoke: Sequence[str]
    detail: str


def preview_revocation(keyring: Keyring, plan: RevocationPlan) -> Preview:
    """Describe a plan.

    Raises:
        ConfigError: The hub does not know an invitation that it is to cancel.
        NoAnswerError: The hub did not answer, and is to cancel an invitation.
    """
    lines = {}
    for member in plan.members:
        place = "" if member.site == CLOUD_SITE else f" at {member.site}"
        lines[member.id] = f"Would revoke {member.id} ({member.role}{place})."

    listed_ids, listed_serials = _listed(keyring, plan)
    for device, serials in plan.device_serials.items():
        is_revoked_by_serial = bool(serials) and all(serial in listed_serials for serial in serials)
        if device not in listed_ids and not is_revoked_by_serial:
            lines[device] = f"Would revoke {device} (device)."

    # These are the entries that only the hub can name: whole invitations, and devices that were given by serial number.
    known = {str(serial) for serials in plan.device_serials.values() for serial in serials}
    known.update(member.id for member in keyring.members)
    numbers = [int(entry) for entry in plan.entries if entry not in known]
    unnamed = [serial for serial in numbers if serial >= SERIALS_PER_INVITATION and serial not in listed_serials]
    enrolled, warnings = _enrolled_devices(plan.hub) if unnamed else ([], [])
    for serial in unnamed:
        lines |= _lines_of_serial(serial, enrolled)

    if plan.hub and plan.canceled:
        lines |= _lines_of_invitations(plan.canceled, plan.hub.ask(ListEnrollments()))
    detail = [*lines.values(), *describe_stranded(keyring, plan), *warnings] or ["Nothing new would be revoked."]
    return Preview(changed=bool(lines), would_revoke=list(lines), detail="\n".join(dict.fromkeys(detail)))


def preview_lockout(names: Sequence[str], hub: Hub) -> Preview:
    """Describe what the command would do without the key directory.

    Raises:
        ConfigError: The hub does not know a name.
        NoAnswerError: The hub did not answer.
    """
    labels = [name for name in names if number_of(name)]
    devices = tuple(name for name in names if name not in labels)
    if devices:
        hub.ask(FindDevices(names=devices))
    listing = hub.ask(ListEnrollments())
    canceled = _lines_of_invitations(labels, listing)
    lockouts = [
        f"Would lock out and quarantine {row.id}. Revoking it needs the key directory."
        for row in listing.devices
        if row.id in devices and not row.locked_out
    ]
    lines = [*canceled.values(), *lockouts]
    if lockouts:
        lines.append(LOCKOUT_RESTART_NOTE)
    detail = "\n".join(lines) or "Nothing new would be canceled or locked out."
    return Preview(changed=bool(lines), would_revoke=list(canceled), detail=detail)


def describe_stranded(keyring: Keyring, plan: RevocationPlan) -> list[str]:
    """Return the lines that name the devices and child sites whose gateway the plan revokes."""
    sites = [member.site for member in plan.members if member.role is MemberRole.GATEWAY]
    if not sites:
        return []
    leaving = {*(member.id for member in plan.members), *plan.device_serials}
    leaving_serials = RevokedSerials(int(entry) for entry in plan.entries if entry.isdecimal())
    staying = [member for member in keyring.members if not member.revoked and member.id not in leaving]
    enrolled, warnings = _enrolled_devices(plan.hub)
    enrolled = [row for row in enrolled if row.id not in leaving and row.serial not in leaving_serials]
    lines = []
    for site in sites:
        stranded = [member.id for member in staying if member.role is MemberRole.DEVICE and member.site == site]
        stranded += [row.id for row in enrolled if row.site == site]
        stranded += [
            f"the site {member.site}"
            for member in staying
            if member.role is MemberRole.GATEWAY and member.upstream == site
        ]
        if stranded:
            lines.append(
                f"This leaves members of {site} without a gateway: {', '.join(stranded)}. "
                "Move them, or give the site a new gateway."
            )
    return lines + warnings


def _listed(keyring: Keyring, plan: RevocationPlan) -> tuple[set[str], RevokedSerials]:
    """Return the devices' IDs and the serial numbers that the key directory or the fleet has revoked already."""
    lists = [keyring.verifier().revocations, *([plan.active] if plan.active else [])]
    ids = {device for revocations in lists for device in revocations.devices}
    return ids, RevokedSerials(serial for revocations in lists for serial in revocations.serials)


def _enrolled_devices(hub: Hub | None) -> tuple[list[EnrolledRow], list[str]]:
    """Return the hub's unrevoked devices, or a warning. A hub that is down must not prevent a revocation."""
    if hub is None:
        return [], []
    try:
        return [row for row in hub.ask(ListEnrollments()).devices if not row.revoked], []
    except FleetFedError as error:
        return [], [f"More devices may be affected, because the hub did not list them: {error}"]


def _lines_of_serial(serial: int, enrolled: Sequence[EnrolledRow]) -> dict[str, str]:
    """Return a line for each name that an entry of the revocation list covers."""
    covered = RevokedSerials([serial])
    devices = {row.id: f"Would revoke {row.id} (device at {row.site})." for row in enrolled if row.serial in covered}
    if serial % SERIALS_PER_INVITATION:
        return devices or {str(serial): f"Would revoke the serial number {serial}, which no listed device has."}
    label = label_of(serial // SERIALS_PER_INVITATION)
    return {label: f"Would revoke the invitation {label} with all its devices, listed or not."} | devices


def _lines_of_invitations(labels: Sequence[str], listing: HubReply) -> dict[str, str]:
    """Return a line for each invitation that is not canceled yet."""
    states = {row.label: row.state for row in listing.invitations}
    # A replacement hub knows an invitation only from its devices, and has nothing to cancel.
    used = {label_of(row.serial // SERIALS_PER_INVITATION) for row in listing.devices}
    lines = {}
    for label in labels:
        if label not in states and label not in used:
            raise ConfigError(f"the hub has no invitation {label}; see `fleetfed invite list`")
        if label in states and states[label] != "revoked":
            lines[label] = f"Would cancel the invitation {label}. Devices that have joined stay members."
    return lines

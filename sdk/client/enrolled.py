"""Compare the devices that the hub has enrolled with those that the gateways report.

The coordinator knows only what gateways have heard, so a device that never connected is in none of its lists.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.names import HUB_TIMEOUT_SECONDS
from fleetfed.sdk.client.pages import ask_gateways, ask_reported_ids
from fleetfed.shared.control.access import controls_fleet
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.control.replies import DeviceRow
from fleetfed.shared.trust.admission import DEVICE_ID_PREFIX
from fleetfed.shared.wire.hub import EnrolledRow, ListEnrollments
from fleetfed.shared.wire.messages import MemberState

_UNREPORTED_NOTE: Final = "enrolled, but no gateway reports it at this site"


@dataclass(frozen=True, kw_only=True)
class UnreportedRow(DeviceRow):
    """An enrolled device that its site's list lacks. Only its ID, site, gateway and notes are known."""

    state: MemberState = MemberState.LOST
    told: int = 0
    has_problem: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Unreported:
    """The result of `find_unreported`.

    Attributes:
        devices: The devices that their site's list lacks, ordered by site and ID.
        undecided: The devices that only a truncated list lacks. They may well be connected.
    """

    devices: tuple[UnreportedRow, ...] = ()
    undecided: tuple[UnreportedRow, ...] = ()


def ask_enrolled(config: OperatorConfig) -> tuple[EnrolledRow, ...]:
    """Return the hub's devices that are not revoked.

    Raises:
        ConfigError: The configuration names no hub, or the identity is invalid.
        CommandFailedError: The identity is not an operator of the whole fleet.
        NoAnswerError: The hub did not answer.
    """
    hub = Hub(config, timeout=HUB_TIMEOUT_SECONDS)
    if not controls_fleet(hub.identity.certificate):
        raise CommandFailedError("the hub lists its devices only for an operator of the whole fleet")
    # Keep only device IDs, so that a compromised hub cannot present a server or an operator as a device.
    listed = hub.ask(ListEnrollments()).devices
    return tuple(device for device in listed if not device.revoked and device.id.startswith(DEVICE_ID_PREFIX))


async def find_unreported(client: ControlClient, enrolled: Sequence[EnrolledRow]) -> Unreported:
    """Return those of the enrolled devices that no gateway reports at their site. Raises like `ControlClient.ask`."""
    sites = {device.site for device in enrolled}
    if not sites:
        return Unreported()
    reported = await ask_reported_ids(client, site=min(sites) if len(sites) == 1 else "")
    # The site counts too, because a gateway that is down still lists a device that has moved away since.
    listed = {(site, device) for site, devices in reported.sites.items() for device in devices}
    missing = [device for device in enrolled if (device.site, device.id) not in listed]
    if not missing:
        return Unreported()

    page = await ask_gateways(client)
    gateways = {row.site: row.id for row in page.gateways}
    quarantined = {row.device for row in page.quarantined}
    devices = []
    undecided = []
    for device in sorted(missing, key=lambda device: (device.site, device.id)):
        is_truncated = device.site in reported.truncated_sites
        notes = ["enrolled, but its site's list is truncated" if is_truncated else _UNREPORTED_NOTE]
        if device.site not in gateways:
            notes.append("its site has no gateway")
        if device.locked_out:
            notes.append("locked out")
        if device.id in quarantined:
            notes.append("quarantined")
        row = UnreportedRow(id=device.id, site=device.site, gateway=gateways.get(device.site, ""), notes=tuple(notes))
        if is_truncated:
            undecided.append(row)
        else:
            devices.append(row)
    return Unreported(devices=tuple(devices), undecided=tuple(undecided))

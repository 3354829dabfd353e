"""Keep one durable row per site, at any depth. No device is visited.

The authority's list decides which sites exist, and who may report on each. The gateways' reports fill the rows. A
gateway that the list does not know yet gets a row only if it reports directly: its certificate proves its site, but not
its parent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.site_list import AuthoritySites
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.fields import Count, Millis
from fleetfed.shared.wire.messages import MemberState, Presence, SiteCounts, SiteState
from fleetfed.shared.wire.sites import SitePlace
from fleetfed.shared.wire.topics import CLOUD_SITE

_SITES_DOCUMENT: Final = "sites"
_MAX_NAMED_GATEWAYS: Final = 5
_CONTACT_SAVE_INTERVAL_MS: Final = 300_000
"""The last contact of connected sites is saved this often. After a crash, it is at most this much too early."""

_STATE_BY_PRESENCE: Final = {
    MemberState.READY: SiteState.READY,
    MemberState.SLEEPING: SiteState.SLEEPING,
    MemberState.RESTING: SiteState.NOT_READY,
    MemberState.NOT_READY: SiteState.NOT_READY,
}
_CUTS_OFF_CHILDREN: Final = frozenset({SiteState.DOWN, SiteState.NOT_READY, SiteState.UNREACHABLE})

GatewayPath = tuple[str, ...]
"""The ids of the gateways from the top tier down to a site."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Record:
    """What is stored about a site.

    Attributes:
        last_contact: When a gateway of the site was last connected; 0 for never.
        devices: The site's usual number of devices. A gateway that starts without any does not reset it.
    """

    place: SitePlace
    last_contact: Millis = 0
    devices: Count = 0
    model_version: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedSites:
    list_version: Count = 0
    records: tuple[_Record, ...] = ()


@dataclass(frozen=True, slots=True)
class _Report:
    presence: Presence | None = None
    counts: SiteCounts | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """A site as operators see it.

    Attributes:
        lineage: The sites from the top tier down to this one.
        last_contact: When a gateway of the site was last connected, in unix milliseconds; 0 for never.
        counts: The site's own devices. They all count as lost while the site is away.
        presence: The gateway's last presence; None if there is none, or if the site is unreachable.
        unplaced: The number of connected sites that this top-tier gateway reports, but may not speak for.
    """

    place: SitePlace
    lineage: tuple[str, ...]
    state: SiteState
    last_contact: Milliseconds
    counts: SiteCounts
    presence: Presence | None
    unplaced: int


class SiteTable:
    """The sites of the fleet, as one task sees them.

    Raises:
        StorageError: The stored rows are corrupt.
    """

    def __init__(self, store: CoordinatorStore, listed: AuthoritySites, fleet: KnownFleet, verifier: Verifier) -> None:
        self._store = store
        self._listed = listed
        self._fleet = fleet
        self._verifier = verifier
        saved = store.decoded_document(_SITES_DOCUMENT, _SavedSites, description="table of sites") or _SavedSites()
        self._list_version = saved.list_version
        self._records = {record.place.site: record for record in saved.records}
        self._connected: set[str] = set()
        self._is_saved = True
        self._saved_at: Milliseconds = 0
        self._sites: tuple[Site, ...] = ()
        self._inputs: tuple[int, ...] = ()

    def observe(self, now: Milliseconds) -> tuple[Site, ...]:
        """Update the rows from the gateways' latest reports, and return them. Each site follows its parent."""
        # Operators ask for the status many times a second.
        inputs = (self._fleet.report_changes, self._listed.current.version, self._verifier.list_version, now // 1000)
        if inputs != self._inputs:
            self._inputs = inputs
            self._sites = self._update_rows(now)
        return self._sites

    def _update_rows(self, now: Milliseconds) -> tuple[Site, ...]:
        places = self._places()
        lineages = {name: _lineage(name, places) for name in places}
        paths = {name: _gateway_path(lineage, places) for name, lineage in lineages.items()}
        reports = self._reports()
        unplaced = _count_unplaced(reports, set(paths.values()))
        sites: dict[str, Site] = {}
        for name in sorted(places, key=lineages.__getitem__):
            place = places[name]
            parent = sites.get(place.parent)
            has_route = place.parent == CLOUD_SITE or (parent is not None and parent.state.is_present)
            report = reports.get(paths[name], _Report()) if has_route else _Report()
            record = self._update_record(name, report, now)
            state = _state(record, report, parent)
            sites[name] = Site(
                place=place,
                lineage=lineages[name],
                state=state,
                last_contact=record.last_contact,
                counts=_counts(record, report, state),
                presence=report.presence,
                unplaced=unplaced[place.gateway],
            )
        return tuple(sites.values())

    def save(self, now: Milliseconds) -> None:
        """Store the rows if they have changed, or if the stored times of contact are old."""
        if self._connected and abs(now - self._saved_at) >= _CONTACT_SAVE_INTERVAL_MS:
            self.observe(now)
        elif self._is_saved:
            return
        saved = _SavedSites(list_version=self._list_version, records=tuple(self._records.values()))
        self._store.put_document(_SITES_DOCUMENT, codec.encode(saved))
        self._is_saved = True
        self._saved_at = now

    def is_removed(self, site: str) -> bool:
        """Return whether a site's gateway is revoked, or the authority's list no longer has the site."""
        return site not in self._places() and (site in self._records or self._listed.current.version > 0)

    def without_foreign_devices(self, gateway: str, device_list: DeviceList) -> DeviceList:
        """Return a direct gateway's list without the devices of sites that are placed elsewhere."""
        places = self._places()
        # A list can arrive before the device count that gives an unlisted gateway its place.
        if not any(place.gateway == gateway for place in places.values()):
            return device_list
        foreign = set()
        for name in places.keys() & {device.site for device in device_list.devices}:
            path = _gateway_path(_lineage(name, places), places)
            if path and gateway not in path:
                foreign.add(name)
        if not foreign:
            return device_list
        devices = tuple(device for device in device_list.devices if device.site not in foreign)
        return replace(device_list, devices=devices)

    def _places(self) -> dict[str, SitePlace]:
        """Return the place of each site whose gateway is not revoked."""
        listed = self._listed.current
        # The version falls if the last list came from an authority that is no longer trusted.
        if listed.version not in (0, self._list_version):
            self._records = {place.site: self._placed(place) for place in listed.sites}
            self._connected.intersection_update(self._records)
            self._list_version = listed.version
            self._is_saved = False
        for place in self._fleet.direct_places():
            record = self._records.get(place.site)
            if record is None or record.place.serial < place.serial:
                self._records[place.site] = self._placed(place)
                self._is_saved = False
        # The record of a revoked gateway stays until the next list, which may name a successor.
        places = (record.place for record in self._records.values())
        return {place.site: place for place in places if not self._verifier.is_revoked(place.serial)}

    def _placed(self, place: SitePlace) -> _Record:
        """Return a site's record with this place. A new gateway inherits the rest."""
        record = self._records.get(place.site)
        return _Record(place=place) if record is None else replace(record, place=place)

    def _reports(self) -> dict[GatewayPath, _Report]:
        fleet = self._fleet
        reports: dict[GatewayPath, _Report] = {
            (gateway,): _Report(fleet.confirmed_presence(gateway)) for gateway in fleet.presences
        }
        for gateway, count in fleet.device_counts.items():
            reports[gateway,] = _Report(fleet.confirmed_presence(gateway), count.own_counts)
            for report in count.sites:
                reports[gateway, *report.path] = _Report(report.presence, report.counts)
        return reports

    def _update_record(self, name: str, report: _Report, now: Milliseconds) -> _Record:
        previous = self._records[name]
        was_connected = name in self._connected
        is_connected = _is_connected(report)
        last_contact = previous.last_contact
        if is_connected or was_connected:
            last_contact = now
        elif not last_contact and report.presence is not None:
            # The gateway came and went while the coordinator was not listening.
            last_contact = min(now, report.presence.since or now)
        devices = previous.devices
        model_version = previous.model_version
        if report.counts is not None:
            model_version = report.counts.model_version
            if report.counts.devices or report.counts.emptied:
                devices = report.counts.devices
        record = _Record(place=previous.place, last_contact=last_contact, devices=devices, model_version=model_version)
        self._records[name] = record
        if is_connected:
            self._connected.add(name)
        else:
            self._connected.discard(name)
        is_first_contact = last_contact and not previous.last_contact
        if is_connected != was_connected or is_first_contact or devices != previous.devices:
            self._is_saved = False
        return record


def not_ready(sites: Iterable[Site]) -> dict[str, SiteState]:
    """Return the states of some of the sites that need attention, those that are down first."""
    listed = [site for site in sites if site.state not in (SiteState.READY, SiteState.SLEEPING)]
    listed.sort(key=lambda site: site.state is not SiteState.DOWN)
    return {site.place.site: site.state for site in listed[: limits.MAX_LISTED_MISSING_MEMBERS]}


def count_ready_gateways(sites: Iterable[Site]) -> int:
    """Return the number of gateways, in all tiers, that can serve rounds now."""
    return sum(site.state in (SiteState.READY, SiteState.NO_DEVICES) for site in sites)


def away(sites: Iterable[Site]) -> frozenset[str]:
    """Return the sites from which no update can arrive, however long a round waits."""
    return frozenset(site.place.site for site in sites if not site.state.is_present)


def down_since(sites: Iterable[Site], time: Milliseconds) -> list[str]:
    """Return the sites that are down, and were connected at or after this time, in unix milliseconds."""
    return [site.place.site for site in sites if site.state is SiteState.DOWN and site.last_contact >= time]


def too_old_gateways(sites: Iterable[Site]) -> str:
    """Return a warning if gateways are unsupported, or do not understand a required field."""
    names = sorted(site.place.gateway for site in sites if site.presence is not None and site.presence.is_too_old)
    listed = ", ".join(names[:_MAX_NAMED_GATEWAYS])
    return listed and f"gateways are too old to take part: {listed}. Upgrade them. See `fleetfed fleet list`"


def _lineage(name: str, places: Mapping[str, SitePlace]) -> tuple[str, ...]:
    """Return the sites from the top tier down to this one. It starts lower if a parent is missing, or in a cycle."""
    names: list[str] = []
    while name in places and name not in names:
        names.append(name)
        name = places[name].parent
    return tuple(reversed(names))


def _gateway_path(lineage: tuple[str, ...], places: Mapping[str, SitePlace]) -> GatewayPath:
    """Return the path on which a site's reports must arrive; empty if it has no path to the coordinator."""
    if places[lineage[0]].parent != CLOUD_SITE:
        return ()
    return tuple(places[name].gateway for name in lineage)


def _count_unplaced(reports: Mapping[GatewayPath, _Report], placed: set[GatewayPath]) -> Counter[str]:
    return Counter(path[0] for path, report in reports.items() if path not in placed and _is_connected(report))


def _is_connected(report: _Report) -> bool:
    return report.presence is not None and report.presence.state in _STATE_BY_PRESENCE


def _state(record: _Record, report: _Report, parent: Site | None) -> SiteState:
    if not record.last_contact:
        return SiteState.INVITED
    if parent is not None and parent.state in _CUTS_OFF_CHILDREN:
        return SiteState.UNREACHABLE
    if report.presence is None:
        return SiteState.DOWN
    state = _STATE_BY_PRESENCE.get(report.presence.shown_state, SiteState.DOWN)
    if state is SiteState.READY and record.devices and not (report.counts and report.counts.connected):
        return SiteState.NO_DEVICES
    return state


def _counts(record: _Record, report: _Report, state: SiteState) -> SiteCounts:
    if state.is_present and report.counts is not None and report.counts.devices == record.devices:
        return report.counts
    return SiteCounts(devices=record.devices, lost=record.devices, model_version=record.model_version)

"""Filter and paginate the device list for operators, with problem devices first. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from functools import partial
from heapq import nsmallest
from operator import attrgetter, itemgetter
from typing import Final

from fleetfed.cloud_coordinator.coordinator.release.rollout import is_behind
from fleetfed.shared.clock import Milliseconds, format_duration
from fleetfed.shared.control.commands import ListDevices
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import DeviceCounts, DevicePage, DeviceRow
from fleetfed.shared.version import OTHER_FORMAT_PROBLEM, TOO_OLD_PROBLEM, VERSION, is_unsupported, unsupported_message
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import READING_DATA, MemberState, MemberStatus, Release

_MAX_PAGE_BYTES: Final = 100_000
"""The maximum size of a page before compression. Such a page fits into one packet, even with long labels."""
_MIN_CLOCK_OFFSET_TO_WARN_MS: Final = 60_000
_SHARED_IDENTITY_WARNING_LIFETIME_MS: Final = 3_600_000
"""How long to warn after two processes used one identity. They disconnect each other at least every 15 minutes."""
_PROBLEM_STATES: Final = frozenset({MemberState.LOST, MemberState.DISCONNECTED, MemberState.NOT_READY})
_PROBLEM_OUTCOMES: Final = frozenset(
    {DeviceOutcome.REJECTED, DeviceOutcome.LEFT_OUT, DeviceOutcome.SILENT, DeviceOutcome.DECLINED}
)

SortKey = tuple[int, str, str]
"""The sort key of a device: ``(rank, site, id)``. The rank is 0 if the device has a problem, and otherwise 1."""


def _reasons(device: DeviceSummary) -> tuple[str, ...]:
    return (
        device.reason,
        device.problem,
        device.held_back,
        device.failure,
        device.skipped,
        TOO_OLD_PROBLEM if device.is_too_old else "",
    )


def _software(device: DeviceSummary) -> str:
    return device.software or "unknown"


def _runs_software(device: DeviceSummary, software: str) -> bool:
    return software == _software(device) or device.software.endswith(f" {software}")


def _contains(device: DeviceSummary, search: str) -> bool:
    labels = [f"{name}={value}" for name, value in device.labels.items()]
    return search.lower() in "\n".join([device.id, device.site, *labels]).lower()


def _matches(query: ListDevices, named: Container[str], releases: Sequence[Release], device: DeviceSummary) -> bool:
    return (
        (not query.site or query.site == device.site)
        and (not query.state or query.state == device.state)
        and (not query.outcome or query.outcome == device.outcome)
        and (not query.reason or query.reason in _reasons(device))
        and (not query.labels or query.labels.items() <= device.labels.items())
        and (not query.software or _runs_software(device, query.software))
        and (not query.behind or is_behind(device, releases))
        and (not query.search or device.id in named or _contains(device, query.search))
    )


def notes(device: DeviceSummary, *, quarantined: Container[str], now: Milliseconds) -> list[str]:
    """Return notes for operators about a device, in addition to its state and its last round."""
    remarks = member_notes(contested=device.contested, clock_offset=device.clock_offset, now=now)
    if device.problem == OTHER_FORMAT_PROBLEM:
        remarks.append(f"{OTHER_FORMAT_PROBLEM}: runs {device.software}, install {VERSION}")
    elif device.is_too_old:
        remarks.append(too_old_note(device))
    elif device.problem:
        remarks.append(f"{'resting' if device.state is MemberState.RESTING else 'not ready'}: {device.problem}")
    if device.failure:
        remarks.append(f"lost round {device.failure_round}: {device.failure}")
    if device.held_back:
        remarks.append(f"latest model held back: {device.held_back}")
    if device.transfer and device.state is not MemberState.LOST:
        is_reading = device.transfer == READING_DATA
        remarks.append(
            "delayed by starting or reading data" if is_reading else f"{device.transfer}: {device.transfer_percent} %"
        )
    if device.skipped:
        remarks.append(f"skips: {device.skipped}{f' ({device.unusable})' if device.unusable else ''}")
    if device.id in quarantined:
        remarks.append("quarantined")
    return remarks


def too_old_note(member: MemberStatus) -> str:
    """Return the note for a member that needs an upgrade; empty for any other member."""
    if is_unsupported(member.software):
        return f"{TOO_OLD_PROBLEM}: {unsupported_message(member.software)}"
    return (
        member.too_old and f"{TOO_OLD_PROBLEM}: {member.software!a} does not understand {member.too_old!a}, upgrade it"
    )


def member_notes(*, contested: Milliseconds, clock_offset: Milliseconds, now: Milliseconds) -> list[str]:
    """Return notes for operators about a device or gateway; the arguments are fields of `DeviceSummary`."""
    remarks = []
    if _is_contested(contested, now):
        remarks.append("two processes use this identity")
    if abs(clock_offset) >= _MIN_CLOCK_OFFSET_TO_WARN_MS:
        remarks.append(f"clock {format_duration(clock_offset)} {'ahead' if clock_offset > 0 else 'behind'}")
    return remarks


def _is_contested(contested: Milliseconds, now: Milliseconds) -> bool:
    return contested > 0 and contested > now - _SHARED_IDENTITY_WARNING_LIFETIME_MS


def _is_healthy(device: DeviceSummary, now: Milliseconds) -> bool:
    """Return whether a device has no problem. This runs for the whole fleet, so it avoids the slower `notes`."""
    return not (
        device.state in _PROBLEM_STATES
        or device.outcome in _PROBLEM_OUTCOMES
        or device.held_back
        or device.failure
        or device.is_too_old
        or _is_contested(device.contested, now)
        or abs(device.clock_offset) >= _MIN_CLOCK_OFFSET_TO_WARN_MS
    )


def list_devices(
    lists: Mapping[str, DeviceList],
    query: ListDevices,
    *,
    offline_gateways: Container[str],
    quarantined: Container[str],
    now: Milliseconds,
    releases: Sequence[Release] = (),
    site_gateways: Mapping[str, str] = {},
) -> DevicePage:
    """Return one page of the devices that match a query, with counts over all matching devices.

    Args:
        lists: The device lists of the direct gateways, by gateway id.
        query: The filters.
        offline_gateways: Disconnected gateways, whose lists may be outdated.
        quarantined: Ids of the quarantined devices.
        now: The current time, in unix milliseconds.
        releases: The releases in the manifest.
        site_gateways: The gateway of each site. A device of another site belongs to the gateway that lists it.

    Raises:
        CommandError: ``after`` is invalid.
    """
    after = _parse_cursor(query.after)
    matches = partial(_matches, query, frozenset(query.named), releases)
    matching = {gateway: [*filter(matches, device_list.devices)] for gateway, device_list in lists.items()}
    matched = [device for devices in matching.values() for device in devices]

    def remaining() -> Iterator[tuple[SortKey, str, DeviceSummary]]:
        for gateway, devices in matching.items():
            for device in devices:
                is_online = site_gateways.get(device.site, gateway) not in offline_gateways
                healthy = is_online and _is_healthy(device, now) and device.id not in quarantined
                key = (int(healthy), device.site, device.id)
                if after is None or key > after:
                    yield key, gateway, device

    reasons = (next(filter(None, _reasons(device)), "") for device in matched)
    counts = DeviceCounts(
        state=_most_common(map(attrgetter("state"), matched)),
        outcome=_most_common(map(attrgetter("outcome"), matched)),
        reason=_most_common(filter(None, reasons)),
        software=_most_common(map(_software, matched)),
    )
    rows: list[DeviceRow] = []
    size = 0
    next_cursor = ""
    last_key = (0, "", "")
    # Use a heap instead of sorting: with a sort key per device, garbage collection would dominate the run time.
    for key, gateway, device in nsmallest(query.limit + 1, remaining(), key=itemgetter(0)):
        encoded = codec.encode(device)
        if rows and (len(rows) >= query.limit or size + len(encoded) > _MAX_PAGE_BYTES):
            next_cursor = "/".join(map(str, last_key))
            break
        size = size + len(encoded)
        last_key = key
        own_gateway = site_gateways.get(device.site, gateway)
        remarks = notes(device, quarantined=quarantined, now=now)
        if own_gateway in offline_gateways:
            remarks.append("its gateway is offline")
        summary_fields = {field.name: getattr(device, field.name) for field in fields(device)}
        reported_at = lists[gateway].at
        rows.append(
            DeviceRow(
                **summary_fields, gateway=own_gateway, told=reported_at, notes=tuple(remarks), has_problem=key[0] == 0
            )
        )
    truncated = any(device_list.truncated for device_list in lists.values())
    return DevicePage(devices=tuple(rows), next=next_cursor, matched=len(matched), counts=counts, truncated=truncated)


def _most_common(labels: Iterable[str]) -> dict[str, int]:
    return {str(label): count for label, count in Counter(labels).most_common(50)}


def _parse_cursor(after: str) -> SortKey | None:
    if not after:
        return None
    rank, _, site_and_device = after.partition("/")
    site, slash, device = site_and_device.partition("/")
    if rank not in ("0", "1") or not slash:
        raise CommandError("invalid", f"`after` must be the `next` value from a previous page, not {after!r}")
    return int(rank), site, device

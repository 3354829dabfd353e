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
from fleetfed.shared.clock import format_duration
from fleetfed.shared.control.commands import ListDevices
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import DeviceCounts, DevicePage, DeviceRow
from fleetfed.shared.version import OTHER_FORMAT, TOO_OLD, VERSION
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import READING_DATA, MemberState, MemberStatus, Release

_PAGE: Final = 100_000
"""Largest page in bytes before compression, so that devices with any labels fit into one packet."""
_CLOCK: Final = 60_000
"""Clock difference in milliseconds from which a device is reported."""
_CONTEST: Final = 3_600_000
"""Milliseconds for which a shared identity is reported; its programs disconnect each other every 15 minutes or less."""
_TROUBLED: Final = frozenset({MemberState.LOST, MemberState.DISCONNECTED, MemberState.NOT_READY})
_BAD: Final = frozenset({DeviceOutcome.REJECTED, DeviceOutcome.LEFT_OUT, DeviceOutcome.SILENT, DeviceOutcome.DECLINED})

Key = tuple[int, str, str]
"""Sort key of a device: 0 if it has a problem, else 1; its site; its id."""


def _reasons(device: DeviceSummary) -> tuple[str, ...]:
    return device.reason, device.problem, device.held_back, device.failure, device.skipped, device.too_old and TOO_OLD


def _software(device: DeviceSummary) -> str:
    return device.software or "unknown"


def _runs(device: DeviceSummary, software: str) -> bool:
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
        and (not query.software or _runs(device, query.software))
        and (not query.behind or is_behind(device, releases))
        and (not query.search or device.id in named or _contains(device, query.search))
    )


def notes(device: DeviceSummary, *, quarantined: Container[str], now: int) -> list[str]:
    """Return notes for operators about a device, in addition to its state and its last round."""
    found = member_notes(contested=device.contested, clock_offset=device.clock_offset, now=now)
    if device.problem == OTHER_FORMAT:
        found.append(f"{OTHER_FORMAT}: runs {device.software}, install {VERSION}")
    elif device.too_old:
        found.append(too_old_note(device))
    elif device.problem:
        found.append(f"{'resting' if device.state is MemberState.RESTING else 'not ready'}: {device.problem}")
    if device.failure:
        found.append(f"lost round {device.failure_round}: {device.failure}")
    if device.held_back:
        found.append(f"latest model held back: {device.held_back}")
    if device.transfer and device.state is not MemberState.LOST:
        is_reading = device.transfer == READING_DATA
        found.append(
            "delayed by starting or reading data" if is_reading else f"{device.transfer}: {device.transfer_percent} %"
        )
    if device.skipped:
        found.append(f"skips: {device.skipped}{f' ({device.unusable})' if device.unusable else ''}")
    if device.id in quarantined:
        found.append("quarantined")
    return found


def too_old_note(member: MemberStatus) -> str:
    """Return the note for a member that does not know a field which it must understand; empty for any other."""
    return member.too_old and f"{TOO_OLD}: {member.software!a} does not understand {member.too_old!a}, upgrade it"


def member_notes(*, contested: int, clock_offset: int, now: int) -> list[str]:
    """Return notes for operators about a device or gateway; the arguments are fields of `DeviceSummary`."""
    found = []
    if _is_contested(contested, now):
        found.append("two processes use this identity")
    if abs(clock_offset) >= _CLOCK:
        found.append(f"clock {format_duration(clock_offset)} {'ahead' if clock_offset > 0 else 'behind'}")
    return found


def _is_contested(contested: int, now: int) -> bool:
    return contested > 0 and contested > now - _CONTEST


def _is_well(device: DeviceSummary, now: int) -> bool:
    """Return whether a device has no problem; faster than `notes`, because it is called for the whole fleet."""
    return not (
        device.state in _TROUBLED
        or device.outcome in _BAD
        or device.held_back
        or device.failure
        or device.too_old
        or _is_contested(device.contested, now)
        or abs(device.clock_offset) >= _CLOCK
    )


def list_devices(
    lists: Mapping[str, DeviceList],
    query: ListDevices,
    *,
    away: Container[str],
    quarantined: Container[str],
    now: int,
    releases: Sequence[Release] = (),
) -> DevicePage:
    """Return one page of the devices that match a query, with counts of all of them.

    Args:
        lists: The device lists of the direct gateways, by gateway id.
        query: The filters.
        away: Disconnected gateways, whose lists may be outdated.
        quarantined: Ids of the quarantined devices.
        now: The current time, in unix milliseconds.
        releases: The releases in the manifest.

    Raises:
        CommandError: ``after`` is invalid.
    """
    after = _place(query.after)
    matches = partial(_matches, query, frozenset(query.named), releases)
    matching = {gateway: [*filter(matches, each.devices)] for gateway, each in lists.items()}
    found = [device for devices in matching.values() for device in devices]

    def remaining() -> Iterator[tuple[Key, str, DeviceSummary]]:
        for gateway, devices in matching.items():
            for device in devices:
                well = gateway not in away and _is_well(device, now) and device.id not in quarantined
                key = (int(well), device.site, device.id)
                if after is None or key > after:
                    yield key, gateway, device

    reasons = (next(filter(None, _reasons(device)), "") for device in found)
    counts = DeviceCounts(
        state=_most_common(map(attrgetter("state"), found)),
        outcome=_most_common(map(attrgetter("outcome"), found)),
        reason=_most_common(filter(None, reasons)),
        software=_most_common(map(_software, found)),
    )
    rows: list[DeviceRow] = []
    size = 0
    following = ""
    last = (0, "", "")
    # Keeping a key for every device of a large fleet would cost more in garbage collection than all the rest.
    for key, gateway, device in nsmallest(query.limit + 1, remaining(), key=itemgetter(0)):
        plain = codec.encode(device)
        if rows and (len(rows) >= query.limit or size + len(plain) > _PAGE):
            following = "/".join(map(str, last))
            break
        size = size + len(plain)
        last = key
        remarks = notes(device, quarantined=quarantined, now=now) + (
            ["its gateway is offline"] if gateway in away else []
        )
        known = {field.name: getattr(device, field.name) for field in fields(device)}
        told = lists[gateway].at
        rows.append(DeviceRow(**known, gateway=gateway, told=told, notes=tuple(remarks), has_problem=key[0] == 0))
    truncated = any(each.truncated for each in lists.values())
    return DevicePage(devices=tuple(rows), next=following, matched=len(found), counts=counts, truncated=truncated)


def _most_common(labels: Iterable[str]) -> dict[str, int]:
    return {str(label): count for label, count in Counter(labels).most_common(50)}


def _place(after: str) -> Key | None:
    if not after:
        return None
    rank, _, place = after.partition("/")
    site, slash, device = place.partition("/")
    if rank not in ("0", "1") or not slash:
        raise CommandError("invalid", f"`after` must be the `next` value from a previous page, not {after!r}")
    return int(rank), site, device

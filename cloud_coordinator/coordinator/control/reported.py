"""Paginate the IDs in the gateways' device lists, which operators compare with the hub's enrollments. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import nsmallest
from typing import Final

from fleetfed.shared.control.commands import ListReportedIds
from fleetfed.shared.control.replies import ReportedIdPage
from fleetfed.shared.wire.devices import DeviceList

_MAX_PAGE_IDS: Final = 4000
_MAX_PAGE_BYTES: Final = 100_000
"""The maximum size of a page before compression. Such a page fits into one packet."""
_ENCODING_BYTES_PER_STRING: Final = 3


def list_reported_ids(lists: Iterable[DeviceList], query: ListReportedIds) -> ReportedIdPage:
    """Return one page of the IDs in the direct gateways' lists, ordered by site and ID."""
    after_site, _, after_device = query.after.partition("/")

    def remaining() -> Iterator[tuple[str, str]]:
        for device_list in lists:
            for device in device_list.devices:
                key = (device.site, device.id)
                if query.site in ("", device.site) and key > (after_site, after_device):
                    yield key

    ids_by_site: defaultdict[str, list[str]] = defaultdict(list)
    size = 0
    last_key = ("", "")
    next_cursor = ""
    for count, (site, device) in enumerate(nsmallest(_MAX_PAGE_IDS + 1, remaining())):
        size += len(device) + _ENCODING_BYTES_PER_STRING
        if site not in ids_by_site:
            size += len(site) + 2 * _ENCODING_BYTES_PER_STRING
        if count == _MAX_PAGE_IDS or size > _MAX_PAGE_BYTES:
            next_cursor = "/".join(last_key)
            break
        ids_by_site[site].append(device)
        last_key = (site, device)
    return ReportedIdPage(sites={site: tuple(ids) for site, ids in ids_by_site.items()}, next=next_cursor)

"""Filters that derive each host's device ID, and compare the inventory's devices with the fleet.

A host's first ID comes from the inventory. Its replacements are that ID with ``--2``, ``--3`` and so on, and its
current ID is the first of these that the authority has not revoked. The hub and the host may be hostile, so their
answers can only stop a run: they never select the identity that a run moves or revokes.

``listing`` is always the output of `fleetfed members --json`.
"""

from __future__ import annotations

import hashlib
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

Table = Mapping[str, Any]

_MAX_ID_CHARACTERS = 48
_HASH_DIGITS = 12
_REPLACEMENT_SUFFIX = re.compile(r"--[0-9]+$")
"""No first ID may end like this, so a replacement never gets the ID of another host, not even of a future one."""


def device_id(host: str) -> str:
    """Return a host's first ID, unless the inventory gives it a ``device_id``."""
    return "d-" + re.sub(r"[^a-z0-9_-]", "-", host.lower().removeprefix("d-"))


def hosts_by_device_id(hosts: Sequence[str], hostvars: Mapping[str, Table]) -> dict[str, list[str]]:
    """Return the hosts that the inventory gives each first ID."""
    hosts_by_id: dict[str, list[str]] = {}
    for host in hosts:
        hosts_by_id.setdefault(hostvars[host].get("device_id", device_id(host)), []).append(host)
    return hosts_by_id


class _Devices:
    """What the authority and the hub know about devices."""

    def __init__(self, listing: Table) -> None:
        self.rows = {row["id"]: row for row in listing["members"] if row["role"] == "device"}
        self.revoked = set(listing["device_ids"]["revoked"])
        self.invited = set(listing["device_ids"]["invited"])
        self._unused = set(listing["device_ids"]["unused"])

    def ids_from_current(self, first_id: str) -> Iterator[str]:
        """Yield a host's current ID, and then those of its replacements."""
        replacements = (_replacement_id(first_id, number) for number in itertools.count(2))
        return (name for name in itertools.chain([first_id], replacements) if name not in self.revoked)

    def has_enrolled(self, name: str) -> bool:
        """Return whether a device may hold this ID. A new hub lists neither an absent device nor its invitation."""
        return name in self.rows or (name in self.invited and name not in self._unused)

    def was_issued(self, name: str) -> bool:
        """Like `has_enrolled`, but the hub cannot deny it."""
        return name in self.rows or name in self.invited


def _replacement_id(first_id: str, number: int) -> str:
    name = f"{first_id}--{number}"
    if len(name) <= _MAX_ID_CHARACTERS:
        return name
    # The hash keeps long IDs apart that differ only at their end.
    digest = int(hashlib.sha256(first_id.encode()).hexdigest(), 16) % 10**_HASH_DIGITS
    suffix = f"--{digest:0{_HASH_DIGITS}}--{number}"
    return first_id[: _MAX_ID_CHARACTERS - len(suffix)] + suffix


def device_identity(first_id: str, listing: Table, hosts: Sequence[str]) -> dict[str, Any]:
    """Return a host's current ``id``, and whether it ``is_listed`` by the hub and ``was_issued``.

    ``is_revoked`` is true if the host's device is revoked, and has no successor. If the ID may be another host's,
    ``problem`` says so. ``hosts`` are those that the inventory gives ``first_id``.
    """
    return _identity(first_id, _Devices(listing), hosts)


def _identity(first_id: str, devices: _Devices, hosts: Sequence[str]) -> dict[str, Any]:
    name = next(devices.ids_from_current(first_id))
    problem = ""
    if len(hosts) > 1:
        problem = f"The inventory gives {first_id} to {' and '.join(hosts)}. Give each host its own device_id."
    elif _REPLACEMENT_SUFFIX.search(first_id):
        problem = (
            f"The ID {first_id} ends with -- and a number, which is reserved for replaced devices. Set device_id to "
            "the host's first ID, which has no such ending."
        )
    return {
        "id": name,
        "is_listed": name in devices.rows,
        "was_issued": devices.was_issued(name),
        "is_revoked": name != first_id and not devices.was_issued(name),
        "problem": problem,
    }


def device_difference(wanted: Table, listing: Table, hosts: Sequence[str], new_sites: Sequence[str]) -> dict[str, Any]:
    """Compare a device's host with the fleet.

    Args:
        wanted: The inventory's ``host``, first ``id``, ``site`` and ``owner``, and ``replace``: whether the operator
            has asked for a new identity on this host. An empty site or owner accepts any.
        listing: The members.
        hosts: The hosts that the inventory gives this ID.
        new_sites: The sites that the inventory gives a gateway. In check mode, they may not exist yet.

    Returns:
        The ``id`` that the host has after the run, and whether that ``is_first``: free to enroll without an argument.
        ``revoke`` is the ID that a replacement revokes, and ``is_listed`` tells whether the hub lists it. ``move``
        describes a change of site, and ``problem`` what prevents the run. These three may be empty.
    """
    devices = _Devices(listing)
    identity = _identity(wanted["id"], devices, hosts)
    name = identity["id"]
    row = devices.rows.get(name)
    sites = {member["site"] for member in listing["members"] if member["role"] == "gateway" and not member["revoked"]}
    site = wanted["site"] or (row["site"] if row else "")

    problem = identity["problem"]
    if not problem and not wanted["replace"]:
        problem = _identity_problem(wanted, name, devices)
    if not problem and site and site not in {*sites, *new_sites}:
        problem = f"The site {site} has no gateway. Add one, or correct device_site."
    difference = {
        "id": name,
        "is_first": name == wanted["id"] and not devices.has_enrolled(name),
        "revoke": "",
        "is_listed": identity["is_listed"],
        "move": "",
        "problem": problem,
    }
    if problem:
        return difference
    if wanted["replace"] and identity["was_issued"]:
        _, successor = itertools.islice(devices.ids_from_current(wanted["id"]), 2)
        return difference | {"id": successor, "revoke": name}
    if row and site != row["site"]:
        return difference | {"move": f"{name} moves from {row['site']} to {site}."}
    return difference


def _identity_problem(wanted: Table, name: str, devices: _Devices) -> str:
    """Return why the host needs a new identity; empty if it can keep or enroll its current one."""
    row = devices.rows.get(name)
    remedy = f"pass -e replace_device={wanted['host']}"
    has_no_successor = name != wanted["id"] and not devices.has_enrolled(name)
    # The hub knows of a revoked invitation or serial number, which the authority does not list by ID.
    if has_no_successor or (row and row["revoked"]):
        return (
            f"The device of {wanted['host']} is revoked. Remove the host from the group devices. To enroll it again, "
            f"{remedy}."
        )
    if row and wanted["owner"] not in ("", row["owner"]):
        return (
            f"{name} has the owner {row['owner']}, but device_owner is {wanted['owner']}. An identity keeps its "
            f"owner. Restore device_owner, or {remedy}."
        )
    return ""


def devices_at(site: str, listing: Table, hosts: Sequence[str], hostvars: Mapping[str, Table]) -> list[str]:
    """Return the IDs of a site's devices: those that the hub lists there, and the inventory's that it may hide."""
    devices = _Devices(listing)
    names = {name for name, row in devices.rows.items() if row["site"] == site and not row["revoked"]}
    for first_id, (host, *_) in hosts_by_device_id(hosts, hostvars).items():
        name = next(devices.ids_from_current(first_id))
        row = devices.rows.get(name)
        if not devices.was_issued(name) or (row and row["revoked"]):
            continue
        declared = hostvars[host].get("device_site")
        if declared == site or not (declared or row):
            names.add(name)
    return sorted(names - devices.revoked)


class FilterModule:
    """Ansible's entry point."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by name."""
        functions = (device_id, hosts_by_device_id, device_identity, device_difference, devices_at)
        return {function.__name__: function for function in functions}

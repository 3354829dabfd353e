"""What `fleetfed invite` checks before it replaces a server, so that the successor can take over."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Final

from fleetfed.cloud_coordinator.authority.keys.issued import IssuedIdentity
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.node.hub_client import hub_address
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.blobs import publishable_card
from fleetfed.shared.wire.topics import CLOUD_SITE

Address = tuple[str, int]
"""A host and a port."""

_LOCAL_DOMAINS: Final = (".local", ".lan", ".internal", ".home.arpa")


def check_upstream(site: str, upstream: str, gateways: Mapping[str, IssuedIdentity]) -> None:
    """Raise `ConfigError` unless ``upstream`` can be the parent of ``site``. ``gateways`` are the current ones."""
    if upstream not in (CLOUD_SITE, *gateways):
        raise ConfigError(f"the upstream site {upstream} has no gateway. Invite that one first")
    parents = {name: member.upstream for name, member in gateways.items()}
    ancestor = upstream
    while ancestor in parents:
        ancestor = parents.pop(ancestor)
        if ancestor == site:
            raise ConfigError(f"the upstream site {upstream} is below {site}. Choose another, or move it first")


def check_site_address(keyring: Keyring, site: str, upstream: str, address: Address) -> list[str]:
    """Check that the address of a site's broker is not another server's, and return any warnings.

    Sites on separate networks can have the same local address. That gets a warning, unless one reports to the other.

    Raises:
        ConfigError: The hub or another site has the address.
    """
    network = Network.load(keyring.directory)
    if _is_same(address, hub_address(network.hub)):
        raise _taken_error(address, "the hub", "--broker")
    children = [
        member.site
        for member in keyring.members
        if member.role is MemberRole.GATEWAY and member.upstream == site and not member.revoked
    ]
    connected_sites = {CLOUD_SITE, upstream, *children}
    warnings = []
    for other in _sites_at(keyring, network, address):
        if other == site:
            continue
        owner = "the hub's broker" if other == CLOUD_SITE else f"the broker of {other}"
        if other in connected_sites or not _is_local(address[0]):
            raise _taken_error(address, owner, "--broker")
        warnings.append(f"{owner} has the same address. That works only on separate networks.")
    return warnings


def check_hub_addresses(keyring: Keyring, enroller: Address, broker: Address) -> None:
    """Raise `ConfigError` if a hub's two addresses are the same, or if a site's broker has one of them."""
    if _is_same(enroller, broker):
        raise _taken_error(broker, "the enrollment service", "--broker-port")
    network = Network.load(keyring.directory)
    for address in (enroller, broker):
        for site in _sites_at(keyring, network, address):
            if site != CLOUD_SITE:
                raise _taken_error(address, f"the broker of {site}", "host or port")


def check_next_coordinator(owners: Owners, card: bytes) -> list[SigningKey]:
    """Check that the fleet can trust a new coordinator at once. Return the unlocked keys that sign for it.

    Args:
        owners: The trust metadata.
        card: The encoded card of the coordinator's first model.

    Raises:
        ConfigError: The policy does not allow the model, or a key is missing or locked.
    """
    if not owners.next_policy.allows_card(publishable_card(card).ref.digest):
        raise ConfigError(
            "the policy does not allow the architecture of --model, so the new coordinator could not publish it. Pass "
            "the fleet's --model and --batch-size, or run `fleetfed keys policy allow-model FILE` first"
        )
    root = owners.staged(tuf.Root) or owners.root
    online_ids = {SigningKey.load(path).id for path in owners.online_keys}
    for role in (tuf.Timestamp.type, tuf.Snapshot.type):
        if online_ids.isdisjoint(tuf.keys_of(root.signed, role)):
            raise ConfigError(
                f"{owners.directory / 'online'} lacks the {role} key, which the new coordinator needs. Restore it, or "
                f"run `fleetfed keys rotate {role}` first"
            )
    keys, missing = owners.try_signing_targets()
    if missing:
        shortfall = missing[0]
        raise ConfigError(
            f"the fleet would not trust the new coordinator, because {shortfall.role} needs {shortfall.needs} more of "
            f"these keys to sign: {', '.join(shortfall.by)}. Put them in {owners.directory / 'offline'}. If their "
            "holders sign elsewhere, or the coordinator is stolen, run `fleetfed revoke` with its ID and invite the "
            "successor without --replace. See docs/how-to/members.md"
        )
    return keys


def _sites_at(keyring: Keyring, network: Network, address: Address) -> list[str]:
    """Return the sites whose broker has this address. A revoked broker has given up its address."""
    unrevoked_ids = {member.id for member in keyring.members if not member.revoked}
    return [
        site
        for site, broker in network.brokers.items()
        if (site == CLOUD_SITE or broker.id in unrevoked_ids) and _is_same(address, (broker.host, broker.port))
    ]


def _is_same(first: Address, second: Address) -> bool:
    return first[0].lower() == second[0].lower() and first[1] == second[1]


def _is_local(host: str) -> bool:
    """Return whether a host can be a different machine on each network."""
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:
        return "." not in host or host.lower().endswith(_LOCAL_DOMAINS)


def _taken_error(address: Address, owner: str, option: str) -> ConfigError:
    return ConfigError(f"port {address[1]} of {address[0]} is already the address of {owner}. Choose another {option}")

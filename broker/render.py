"""Render Mosquitto's access list and configuration from a broker's inventory.

Mosquitto 2.0 loads ``user`` blocks in quadratic time, so the devices of one large site get ``pattern`` lines instead.
A pattern applies to every certificate. Therefore every other identity of the inventory gets a ``deny`` line for that
site, and has the permissions of `fleetfed.broker.permissions` and no more. Only a certificate that the inventory does
not know gains permissions: it counts as a device of that site.

Patterns can isolate only one site, because a broadcast's topic contains no member id: all identities without a ``user``
block read the same broadcasts. An inventory without devices gives an *open* list, which has patterns for every site and
so lets devices read other sites' broadcasts. docs/how-to/brokers.md has the measurements.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from pathlib import Path
from typing import Final

from fleetfed.broker.acl import Access, AclRule
from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.mosquitto import render_config
from fleetfed.broker.permissions import member_rules, permissions
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import prefixed
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.wire.topics import (
    CLOUD_SITE,
    ROOT_TOPIC_LEVEL,
    MemberKind,
)

MAX_SITE_DEVICES_WITH_USER_BLOCKS: Final = 1000
"""A site with up to this many devices gets ``user`` blocks, which still load fast and admit no unknown certificate.
"""
_SLOW_LOAD_USER_BLOCKS: Final = 5000
"""With this many ``user`` blocks, Mosquitto 2.0 needs about a second to load the list."""
_FILE_MODE: Final = 0o644


def pattern_sites(inventory: Inventory) -> list[str]:
    """Return the sites whose devices get their permissions from ``pattern`` lines."""
    devices = Counter(member.site for member in inventory.members.values() if member.kind is MemberKind.DEVICE)
    if not devices:
        return sorted(inventory.sites.keys() - {CLOUD_SITE})
    ((site, count),) = devices.most_common(1)
    # Use patterns only if they load faster: they need a block per denied id, which costs half of a device's block.
    return [site] if count > max(MAX_SITE_DEVICES_WITH_USER_BLOCKS, len(inventory.denied) // 2) else []


def render_acl(inventory: Inventory, *, exact: bool = False) -> str:
    """Return the text of the ACL file, for Mosquitto and the embedded broker alike.

    Args:
        inventory: the broker's members and operators.
        exact: whether to write no patterns, however many devices there are.
    """
    sites = [] if exact else pattern_sites(inventory)
    blocks = [f"# Access list of fleet {inventory.fleet}; generated, do not edit.\n"]
    blocks += [f"user {name}\n{_render_lines('topic', rules)}" for name, rules in _users(inventory, sites).items()]
    blocks += [_render_lines("pattern", member_rules(inventory.root(site), MemberKind.DEVICE, "%u")) for site in sites]
    return "\n".join(blocks)


def acl_warnings(inventory: Inventory, *, exact: bool = False) -> list[str]:
    """Return warnings if the list from `render_acl` admits unlisted certificates or will load slowly."""
    sites = [] if exact else pattern_sites(inventory)
    warnings = []
    if sites:
        scope = f"site {sites[0]}" if len(sites) == 1 else f"all {len(sites)} sites"
        warnings.append(
            "The access list uses patterns, so any unlisted certificate of the fleet has device permissions at "
            f"{scope}. Render the list again whenever you revoke a certificate or issue one for another site or role."
        )
    if (blocks := len(_users(inventory, sites))) > _SLOW_LOAD_USER_BLOCKS:
        warnings.append(
            f"The access list contains {blocks:,} identities, so Mosquitto 2.0 will take seconds to minutes to start "
            "or reload. Give each site its own broker (--site), or see 'Large access lists' in docs/how-to/brokers.md."
        )
    return warnings


def _users(inventory: Inventory, sites: list[str]) -> dict[str, list[AclRule]]:
    """Return the ``user`` blocks that go with patterns for the devices of ``sites``."""
    covered = {BrokerMember(MemberKind.DEVICE, site) for site in sites}
    roots = [inventory.root(site) for site in sites]
    nodes_and_operators = {*inventory.sites.values(), *inventory.operators}
    users = {}
    for name, rules in sorted(permissions(inventory).items()):
        is_device = inventory.members.get(name) in covered
        if not is_device:
            users[name] = [*rules, *_denials(name, rules, roots)]
        elif name in nodes_and_operators:
            users[name] = rules
    if sites:
        # The one-line blocks of denied ids come last, because for each line Mosquitto searches all earlier blocks.
        everything = AclRule(Access.DENY, prefixed(inventory.topic_prefix, f"{ROOT_TOPIC_LEVEL}/{inventory.fleet}/#"))
        for name in sorted(inventory.denied):
            users[name] = [everything]
    return users


def _denials(name: str, rules: list[AclRule], roots: list[str]) -> list[AclRule]:
    """Return the rules that keep an identity from using the devices' patterns under these roots."""
    granted = {rule.topic_filter for rule in rules}
    denials = []
    for root in roots:
        # An identity that belongs to the site must still read its broadcasts, so deny only the device topics.
        if f"{root}/b/#" in granted:
            denials.append(AclRule(Access.DENY, f"{root}/{MemberKind.DEVICE}/{name}/#"))
        else:
            denials.append(AclRule(Access.DENY, f"{root}/#"))
    return denials


def _render_lines(keyword: str, rules: list[AclRule]) -> str:
    return "".join(f"{keyword} {str(rule.access.name).lower()} {rule.topic_filter}\n" for rule in rules)


def render(
    inventory: Inventory,
    config: BrokerConfig | None,
    directory: Path,
    *,
    version: tuple[int, ...] = (2, 0, 11),
    broker_directory: Path | None = None,
    exact: bool = False,
) -> list[Path]:
    """Write ``acl`` and ``mosquitto.conf`` into ``directory``.

    Args:
        inventory: the broker's members and operators.
        config: address, TLS files and limits; its ``acl_file`` is replaced by the one written here. Its other files
            are named by absolute paths, so that the broker may be started in any directory. With None, only ``acl`` is
            written.
        directory: the output directory. It is created if it is missing.
        version: the version of the Mosquitto that will read the files (`fleetfed.broker.mosquitto.probe_version`).
        broker_directory: the path of ``directory`` as the broker sees it, if it runs on another machine or in a
            container.
        exact: as for `render_acl`.

    Returns:
        the files written.

    Raises:
        ConfigError: the directory cannot be written.
    """
    texts = {"acl": render_acl(inventory, exact=exact)}
    if config is not None:
        if config.port == 0:
            raise ConfigError("`port` must not be 0, because a rendered configuration requires a fixed port")
        broker_directory = broker_directory or directory.absolute()
        config = _relocate_paths(config, directory.absolute(), broker_directory)
        texts["mosquitto.conf"] = render_config(config, version=version, acl_file=broker_directory / "acl")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, text in texts.items():
            (directory / name).write_text(text)
            (directory / name).chmod(_FILE_MODE)
    except OSError as error:
        raise ConfigError(f"cannot write to {directory}: {error.strerror}") from error
    return [directory / name for name in texts]


def _relocate_paths(config: BrokerConfig, directory: Path, broker_directory: Path) -> BrokerConfig:
    """Return the configuration with absolute paths, and with ``broker_directory`` in place of ``directory``."""

    def relocate(path: Path) -> Path:
        path = path.absolute()
        return broker_directory / path.relative_to(directory) if path.is_relative_to(directory) else path

    def relocate_tls(tls: TlsFiles) -> TlsFiles:
        return TlsFiles(relocate(tls.ca), relocate(tls.cert), relocate(tls.key), relocate(tls.crl) if tls.crl else None)

    return dataclasses.replace(config, tls=relocate_tls(config.tls) if config.tls else None)

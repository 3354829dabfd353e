"""Authorize and execute the commands that operators, the authority and brokers send to the enrollment service.

A command has no nonce. Only the service receives it, over TLS, so nobody else can replay it.
"""

from __future__ import annotations

from fleetfed.broker.inventory import Inventory, load_inventory
from fleetfed.cloud_coordinator.authority.enrollment.authority import INVENTORY, import_files, site_inventory
from fleetfed.cloud_coordinator.authority.enrollment.broker_files import broker_files
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.authority.enrollment.store import Token
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.enrollment import OpenedMessage
from fleetfed.shared.wire import hub
from fleetfed.shared.wire.topics import CLOUD_SITE


def execute(enroller: Enroller, command: OpenedMessage[hub.HubCommand], *, now: int) -> hub.HubReply:
    """Execute a command at ``now``, in unix milliseconds. Call this from one thread at a time.

    Raises:
        RemoteProtocolError: The signer may not give this command.
        ConfigError: An argument is invalid. Nothing has changed.
        StorageError: The registry cannot be used.
    """
    operation, authority = command.body.operation, enroller.settings.authority
    if isinstance(operation, hub.FetchBrokerFiles):
        for site, broker in Network.load(authority).brokers.items():
            if broker.key == command.key.hex():
                prefix = enroller.settings.broker.topic_prefix if enroller.settings.broker else ""
                return hub.HubReply(files=broker_files(enroller, site_inventory(site), now=now, topic_prefix=prefix))
        raise RemoteProtocolError(
            RejectReason.WRONG_SENDER, "the hub lists no such broker. Run `fleetfed keys publish`"
        )
    if isinstance(operation, hub.ImportAuthority):
        if command.key != enroller.identity.authority_key:
            raise RemoteProtocolError(RejectReason.WRONG_SENDER, "only the fleet's authority may replace its files")
        import_files(enroller, operation.files, now=now)
        return hub.HubReply()
    who = _operator(enroller, command, now)
    match operation:
        case hub.InviteDevices():
            return _invite(enroller, operation, who, now)
        case hub.RevokeEnrollments(names=names):
            return hub.HubReply(revocations=enroller.revoke(names, who=who, now=now) or b"")
        case hub.MoveDevices(names=names, site=site):
            site = _known_site(load_inventory(authority / INVENTORY), site)
            return hub.HubReply(revocations=enroller.move(names, site, who=who, now=now) or b"")
        case hub.ListEnrollments():
            devices = (
                hub.EnrolledRow(
                    id=device.id,
                    site=device.site,
                    owner=device.owner,
                    serial=latest.serial,
                    not_after=latest.not_after,
                    spent=device.spent_rounds,
                    revoked=device.revoked,
                )
                for device, latest in enroller.devices()
            )
            invitations = tuple(_row(each, now) for each in enroller.tokens())
            return hub.HubReply(invitations=invitations, devices=tuple(devices))


def _operator(enroller: Enroller, command: OpenedMessage[hub.HubCommand], now: int) -> str:
    """Return the ID of the signer, who must be an unrevoked operator of the whole fleet."""
    verifier = enroller.identity.verifier()
    if (revocations := enroller.imported_revocations(now=now)) is not None:
        verifier.revoke(revocations)
    certificate = verifier.certificate(command.body.certificate, now=now)
    if certificate.public_key != command.key:
        raise RemoteProtocolError(RejectReason.BAD_SIGNATURE, f"the command was not signed by {certificate.id}")
    if certificate.role is not Role.OPERATOR or certificate.site != CLOUD_SITE:
        raise RemoteProtocolError(RejectReason.WRONG_ROLE, f"{certificate.id} is not an operator of the whole fleet")
    return certificate.id


def _invite(enroller: Enroller, wanted: hub.InviteDevices, who: str, now: int) -> hub.HubReply:
    inventory = load_inventory(enroller.settings.authority / INVENTORY)
    if wanted.device in {*inventory.members, *inventory.operators, *inventory.sites.values()}:
        raise ConfigError(f"{wanted.device} already has an identity from the authority. Choose another ID")
    site = _known_site(inventory, wanted.site)
    made = enroller.create_token(
        owner=wanted.owner or site,
        site=site,
        lifetime=wanted.lifetime,
        device=wanted.device,
        uses=wanted.uses,
        spent=wanted.spent,
        trust=(wanted.root, wanted.bundle),
        who=who,
        now=now,
    )
    return hub.HubReply(token=made.text, invitations=(_row(made.token, now),))


def _known_site(inventory: Inventory, name: str) -> str:
    sites = sorted(inventory.sites.keys() - {CLOUD_SITE})
    if name in sites or (not name and len(sites) == 1):
        return name or sites[0]
    problem = f"the site {name!r} has no gateway" if name else "--site is required unless the fleet has one site"
    raise ConfigError(f"{problem}. Add a site with `fleetfed invite gateway`. Sites: {', '.join(sites) or 'none'}")


def _row(token: Token, now: int) -> hub.InvitationRow:
    return hub.InvitationRow(
        label=token.label,
        site=token.site,
        owner=token.owner,
        state=token.state(now),
        used=token.used,
        uses=token.uses,
        expires=token.expires,
    )

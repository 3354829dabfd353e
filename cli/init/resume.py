"""Create the key directory for `init --here`, or reuse the one from an earlier attempt."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

from fleetfed.cli.init.new_fleet import NewFleet, write_operator_file
from fleetfed.cli.options.servers import require_new
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.node.hub_client import hub_url
from fleetfed.shared.system import layout
from fleetfed.shared.system.files import DISK
from fleetfed.shared.wire.blobs import publishable_card
from fleetfed.shared.wire.topics import CLOUD_SITE


def open_keys(fleet: NewFleet, inputs: dict[str, bytes], *, joined_authority: str) -> Keyring:
    """Return the fleet's key directory, with an ``operator.toml`` next to it.

    Args:
        fleet: The fleet as the command line describes it.
        inputs: The result of `read_inputs`.
        joined_authority: The authority key, in hex, of the fleet that this machine has joined; empty for none.

    Raises:
        ConfigError: The machine or the directory has another fleet.
    """
    operator_file = fleet.operator_file()
    keys = operator_file.with_name("keys")
    if keys.resolve().is_relative_to(layout.STATE_DIRECTORY.resolve()):
        raise ConfigError(
            f"{keys} is below {layout.STATE_DIRECTORY}, which is for the services. Choose a different --dir"
        )
    keyring = Keyring.load(keys) if keys.exists() else None
    if joined_authority and (keyring is None or keyring.authority_key.hex() != joined_authority):
        raise ConfigError(
            f"this machine has joined a fleet whose keys are not in {keys}. To change its settings, use "
            "`fleetfed join`. To leave that fleet, see docs/how-to/set-up.md"
        )
    if keyring is None:
        require_new(operator_file, "--dir")
        keyring = _create(fleet, keys, inputs)
    elif changed := _changed_options(fleet, keyring, inputs):
        raise ConfigError(
            f"{keys} has the fleet {keyring.fleet}, which differs in {' and '.join(changed)}. Use the options that it "
            "has now. To change a running fleet, use `sudo fleetfed join` or `fleetfed keys policy`. To replace it, "
            'see "Start again" in docs/how-to/one-machine.md'
        )
    if not operator_file.exists():
        write_operator_file(keyring, operator_file)
    return keyring


def _create(fleet: NewFleet, keys: Path, inputs: dict[str, bytes]) -> Keyring:
    """Create the key directory under a temporary name first, so that an interruption leaves no incomplete one."""
    partial = keys.with_name(".keys.partial")
    if partial.exists():
        shutil.rmtree(partial)
    fleet.create_keys(partial, inputs)
    partial.rename(keys)
    DISK.sync(keys.parent)
    return Keyring.load(keys)


def _changed_options(fleet: NewFleet, keyring: Keyring, inputs: dict[str, bytes]) -> list[str]:
    """Return the options that contradict the key directory, and so could not take effect."""
    policy = owners_of(keyring).policy
    network = Network.load(keyring.directory)
    broker = network.brokers.get(CLOUD_SITE)
    other_broker, broker_port = fleet.broker
    sites = [member.site for member in keyring.members if member.role is MemberRole.GATEWAY]
    cohort = fleet.key_settings["minimum_cohort"]
    allows_plain = fleet.key_settings["allow_plain"] or cohort == 1
    has_card = publishable_card(inputs["model.card"]).ref.digest in policy.cards
    has_weights = hashlib.sha256(next(iter(inputs.values()))).digest() in policy.models
    matches = {
        "its name": keyring.fleet == fleet.name,
        "--model or --batch-size": has_card and has_weights,
        "--hub or --port": network.hub == hub_url(fleet.hosts[0], fleet.port),
        "--existing-broker": broker is not None and other_broker == ("" if broker.id else broker.host),
        "--broker-port": broker is not None and broker.port == broker_port,
        "--site": not fleet.site or fleet.site in sites,
        f"--minimum-cohort (it has {policy.minimum_cohort})": policy.minimum_cohort == cohort,
        "--allow-plain": policy.minimum_cohort != cohort or allows_plain == policy.allows_plain,
        "--passphrase": not fleet.key_settings["passphrase"] or keyring.signing_key.is_encrypted,
    }
    return [option for option, is_same in matches.items() if not is_same]

"""Renew the brokers' revocation lists and the trust metadata before they expire.

Runs as the service ``renewal``, and checks every hour. Each broker reloads its list when the file changes.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of, provision_identities
from fleetfed.cloud_coordinator.authority.keys.trust_status import list_status
from fleetfed.sdk.client.trust_exchange import deliver_bundle
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, FleetFedError
from fleetfed.shared.system.files import write_atomic

ROOT, OPERATOR = Path("/fleet"), Path("/tmp/operator.toml")  # noqa: S108  # the container's own tmpfs


def main() -> None:
    """Check until stopped. A step that fails is repeated in the next check."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    OPERATOR.write_text(f'identity = "{ROOT}/keys/identities/operator"\n[broker]\nhost = "cloud-broker"\n')
    while True:
        # `keys` has just renewed the lists, and the coordinator needs time to start.
        time.sleep(3600)
        try:
            renew(ROOT, OPERATOR, unix_ms())
        except (FleetFedError, OSError) as error:
            print(f"renewal failed; retrying in an hour: {error}", file=sys.stderr, flush=True)


def renew(root: Path, operator: Path, now: int) -> None:
    """Renew whatever expires soon, and deliver it to the brokers and the coordinator."""
    keyring, unpublished = Keyring.load(root / "keys"), root / "keys" / "unpublished"
    owners = owners_of(keyring)
    due = {row.role for row in list_status(owners, keyring, None, now=now) if row.warning}
    if due & {"crl-site", "crl-cloud"}:
        keyring.write_crl(now=now)
    for broker in root.glob("*-broker"):
        path, owner = broker / "identity" / "tls" / "crl.pem", broker.stat()
        current = keyring.crl_file(BrokerPort.CLOUD if broker.name == "cloud-broker" else BrokerPort.SITE).read_bytes()
        if path.read_bytes() != current:
            write_atomic(path, current)
            os.chown(path, owner.st_uid, owner.st_gid)
    if due & {"root", "targets"}:
        unpublished.touch()
        if "root" in due:
            owners.stage_renewal("root", now=now)
        owners.stage_renewal("targets", now=now)
        if missing := owners.sign():
            raise ConfigError(f"{missing[0].role} lacks {missing[0].needs} signatures. Run `fleetfed keys sign`.")
        provision_identities(keyring, owners, keyring.members)
    if unpublished.exists():
        deliver_bundle(operator, owners.bundle())
        unpublished.unlink()


if __name__ == "__main__":
    main()

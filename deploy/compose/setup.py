"""Write each container's directory for docker-compose.yml: config, identity, access list, model and data.

Runs as the one-shot service ``keys``, on every ``up``. Existing identities, passwords and data are kept. Settings
and access lists are rewritten, so that edits in ``deploy/compose`` take effect. The volumes are mounted
below ``/fleet``, one per container, and each container sees its own as ``/etc/fleetfed``.

``FLEETFED_POLICY`` has arguments for ``fleetfed keys policy set``. ``FLEETFED_MODEL`` names another model to allow,
a file in ``deploy/compose``. ``FLEETFED_TASKS`` lists more tasks, each as ``NAME`` or ``NAME=MODEL``.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import time
import tomllib
from pathlib import Path

import numpy as np

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.render import render
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole
from fleetfed.cloud_coordinator.authority.keys.policy import first_policy
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust, owners_of, trust_directory, update_trust
from fleetfed.models import zoo
from fleetfed.sdk.local.layout import toml
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.expiry import NOTICE
from fleetfed.shared.wire.messages import Mode
from fleetfed.shared.wire.topics import CLOUD_SITE

FLEET = "demo"
SITES = ("north", "south")
DEVICES = 3
COMPOSE, ROOT = Path("/compose"), Path("/fleet")
FIRST_MODEL = Path(zoo.__file__).with_name("digits.tflite")
SEEN_AT = Path("/etc/fleetfed")
"""The path at which each container sees its own directory."""
FLEETFED, MOSQUITTO = 10001, 1883
OTHERS = {"db": 999, "grafana": 472, "keys": 0}
"""The images' accounts."""


def main() -> None:
    """Create whatever is missing, and renew the trust metadata if that is due."""
    now = int(time.time() * 1000)
    keyring = issue(now)
    owners = owners_of(keyring)
    if tuf.millis(min(owners.root.signed.expires, owners.targets.signed.expires)) - now <= NOTICE:
        run_keys("renew")
    if settings := os.environ["FLEETFED_POLICY"].split():
        run_keys("policy", "set", *settings)
    if model := os.environ["FLEETFED_MODEL"]:
        run_keys("policy", "allow-model", str(COMPOSE / model))
        give_model(COMPOSE / model, "operator")
    tasks = dict(each.partition("=")[::2] for each in os.environ["FLEETFED_TASKS"].split())
    for model in filter(None, tasks.values()):
        run_keys("policy", "allow-model", str(COMPOSE / model))
        give_model(COMPOSE / model)
    give(keyring, "coordinator", "coordinator", "coordinator.toml")
    follow_policy(keyring)
    give(keyring, "operator", "operator", "operator.toml")
    broker(keyring, "cloud-broker", CLOUD_SITE)
    for site in SITES:
        broker(keyring, f"{site}-broker", site)
        give(keyring, f"g-{site}", f"{site}-gateway", "gateway.toml")
        for number in range(1, DEVICES + 1):
            give(keyring, f"d-{site}-{number}", f"{site}-device-{number}", "device.toml")
    add_tasks(tasks)
    model_and_data()
    passwords()
    for directory in ROOT.iterdir():
        owner = OTHERS.get(directory.name, MOSQUITTO if "broker" in directory.name else FLEETFED)
        hand_over(directory, owner)


def issue(now: int) -> Keyring:
    """Return the fleet's keys, after issuing any missing identities."""
    directory = ROOT / "keys"
    new = not (directory / "fleet.toml").exists()
    keyring = Keyring.create(directory, FLEET, now=now) if new else Keyring.load(directory)
    wanted = [
        NewMember(id="coordinator", role=MemberRole.COORDINATOR),
        NewMember(id="operator", role=MemberRole.OPERATOR),
        NewMember(id="cloud-broker", role=MemberRole.BROKER, hosts=("cloud-broker",), listener=BrokerPort.CLOUD),
    ]
    for site in SITES:
        hosts = ("broker", f"{site}-broker")
        wanted.append(NewMember(id=f"{site}-broker", role=MemberRole.BROKER, hosts=hosts))
        wanted.append(NewMember(id=f"g-{site}", role=MemberRole.GATEWAY, site=site))
        for number in range(1, DEVICES + 1):
            wanted.append(
                NewMember(id=f"d-{site}-{number}", role=MemberRole.DEVICE, site=site, owner=f"owner-{number}")
            )
    known = {member.id for member in keyring.members}
    members = keyring.issue([each for each in wanted if each.id not in known], now=now)
    if not (trust_directory(keyring) / "roots").exists():
        make_trust(keyring, now=now, policy=first_policy(model=FIRST_MODEL))
    else:
        update_trust(keyring, members, now=now)
    print(f"{len(known)} identities already existed, {len(members)} are new")
    return keyring


def run_keys(*arguments: str) -> None:
    """Run ``fleetfed keys``, and exit if it fails."""
    command = ["fleetfed", "keys", *arguments, "--dir", str(ROOT / "keys")]
    if code := subprocess.call(command):
        raise SystemExit(code)


def follow_policy(keyring: Keyring) -> None:
    """Give the coordinator the signed policy, and round settings that meet it."""
    directory, owners = ROOT / "coordinator", owners_of(keyring)
    shutil.copytree(keyring.identity_directory("coordinator"), directory / "identity", dirs_exist_ok=True)
    secure = f'mode = "secure"\nminimum_cohort = {owners.policy.minimum_cohort}\n'
    settings = secure if Mode.SECURE in owners.policy.modes else 'mode = "plain"\n'
    path = directory / "coordinator.toml"
    path.write_text(path.read_text().replace("[rounds.aggregation]\n", f"[rounds.aggregation]\n{settings}"))


def add_tasks(models: dict[str, str]) -> None:
    """Configure tasks with these model files; an empty name means the first model. Devices use the same data in all."""
    for task, model in models.items():
        own = {"autostart": True, "model": {"file": Path(model).name or FIRST_MODEL.name}}
        tables = {ROOT / "coordinator" / "coordinator.toml": own}
        for path in ROOT.glob("*/device.toml"):
            tables[path] = {"data": tomllib.loads(path.read_text())["data"]}
        for path, table in tables.items():
            path.write_text(f"{path.read_text()}\n{toml({'tasks': {task: table}})}")


def give_model(model: Path, container: str = "coordinator") -> None:
    """Give a container a model file and its card."""
    for path in (model, model.with_suffix(".card")):
        shutil.copy(path, ROOT / container)


def give(keyring: Keyring, member: str, container: str, settings: str) -> None:
    """Write a container's settings, and its identity if missing."""
    directory = ROOT / container
    if not (directory / "identity").exists():
        copy(keyring.identity_directory(member), directory / "identity")
    shutil.copy(COMPOSE / settings, directory / settings)


def broker(keyring: Keyring, container: str, site: str) -> None:
    """Write a broker's identity, access list and configuration."""
    directory = ROOT / container
    if not (directory / "identity").exists():
        copy(keyring.identity_directory(container), directory / "identity")
    listener = BrokerPort.CLOUD if site == CLOUD_SITE else BrokerPort.SITE
    shutil.copy(keyring.crl_file(listener), directory / "identity" / "tls" / "crl.pem")
    tls = SEEN_AT / "identity" / "tls"
    config = BrokerConfig(
        host="0.0.0.0",  # noqa: S104  # reachable only on the container's networks
        port=8883,
        tls=TlsFiles(ca=tls / "ca.pem", cert=tls / "cert.pem", key=tls / "key.pem", crl=tls / "crl.pem"),
    )
    render(inventory_of(keyring, sites=[site]), config, directory, at=SEEN_AT)


def model_and_data() -> None:
    """The first model, and 1797 handwritten digits: a fifth validates, the devices share the rest."""
    coordinator = ROOT / "coordinator"
    give_model(FIRST_MODEL)
    with np.load(COMPOSE / "digits.npz") as digits:
        x, y = digits["x"], digits["y"]
    order = np.random.default_rng(0).permutation(len(x))
    held, *parts = np.split(order, np.linspace(len(x) // 5, len(x), len(SITES) * DEVICES + 1).astype(int)[:-1])
    save(coordinator / "validation.npz", x[held], y[held])
    names = [f"{site}-device-{number}" for site in SITES for number in range(1, DEVICES + 1)]
    for name, part in zip(names, parts, strict=True):
        save(ROOT / name / "data.npz", x[part], y[part])


def save(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    """Write examples unless the file exists."""
    if not path.exists():
        np.savez(path, x=x, y=y)


def passwords() -> None:
    """Write Grafana's password, and PostgreSQL's in both server and client formats."""
    for directory in ("db", "grafana"):
        path = ROOT / directory / "password"
        if not path.exists():
            path.write_text(secrets.token_urlsafe(32))
    known = (ROOT / "db" / "password").read_text()
    (ROOT / "coordinator" / "pgpass").write_text(f"postgres:5432:fleetfed:fleetfed:{known}\n")


def copy(source: Path, target: Path) -> None:
    """Copy a directory atomically."""
    temporary = target.with_name(f".{target.name}")
    shutil.rmtree(temporary, ignore_errors=True)
    shutil.copytree(source, temporary)
    temporary.rename(target)


def hand_over(directory: Path, owner: int) -> None:
    """Make a directory private to its container's account."""
    for path in (directory, *directory.rglob("*")):
        os.chown(path, owner, owner)
        path.chmod(0o700 if path.is_dir() else 0o600)


if __name__ == "__main__":
    main()

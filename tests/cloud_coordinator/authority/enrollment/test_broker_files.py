"""The files for brokers: an enrolled device is admitted, and rejected once it is revoked."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import ssl
from pathlib import Path

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness
from fleetfed_testing.waiting import PATIENCE

from fleetfed.broker import render
from fleetfed.broker.acl import Access, load_acl
from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.inventory import load_inventory
from fleetfed.cloud_coordinator.authority.enrollment.broker_files import replace_all, write_broker_files
from fleetfed.cloud_coordinator.authority.enrollment.config import BrokerFiles
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles, client_context
from fleetfed.shared.wire.topics import MemberKind, SiteTopics, Verb
from tests.broker.conftest import KINDS, serve
from tests.broker.rawclient import RawClient

TOPICS = SiteTopics("demo", "north")
LISTED = [pytest.param(False, id="open"), pytest.param(True, id="listed")]


def tls(directory: Path) -> ssl.SSLContext:
    return client_context(TlsFiles(ca=directory / "ca.pem", cert=directory / "cert.pem", key=directory / "key.pem"))


async def connect(port: int, name: str, directory: Path) -> RawClient:
    return await RawClient.connect(port, name, tls=tls(directory / "tls"))


async def rejected(port: int, name: str, directory: Path) -> bool:
    client = None
    try:
        client = await connect(port, name, directory)
    except (OSError, ssl.SSLError, asyncio.IncompleteReadError):
        return True
    else:
        await client.close()
        return False


async def shut_out(port: int, directory: Path) -> None:
    """Wait until the broker, which reloads at its own pace, ends the TLS handshake."""
    async with asyncio.timeout(PATIENCE):
        while True:
            client = None
            try:
                client = await RawClient.open(port, tls=tls(directory / "tls"))
                # With TLS 1.3 a client sees a rejection only when it reads; an admitted one would receive nothing yet.
                async with asyncio.timeout(0.2):
                    if not await client.reader.read(1):
                        return
            except TimeoutError:
                assert client is not None, "no connection"
                client.abort()
            except (OSError, ssl.SSLError):
                return


def write(enrollment: EnrollmentHarness, *, listed: bool) -> Path:
    settings = BrokerFiles(out=enrollment.path / "files", listed=listed)
    return write_broker_files(enrollment.enroller, settings, now=NOW)


@pytest.mark.parametrize("listed", LISTED)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.long
async def test_a_revoked_device_cannot_connect_any_more(enrollment: EnrollmentHarness, kind: str, listed: bool) -> None:
    enrollment.keyring.issue([NewMember(id="broker", role=MemberRole.BROKER, hosts=("localhost",))], now=NOW)
    own = enrollment.keyring.identity_directory("broker") / "tls"
    gateway_directory = enrollment.keyring.identity_directory("g-north")
    good, bad = (enrollment.enroll(name).certificate.id for name in ("good", "bad"))
    current = write(enrollment, listed=listed)
    config = BrokerConfig(
        tls=TlsFiles(ca=current / "ca.pem", cert=own / "cert.pem", key=own / "key.pem", crl=current / "crl.pem"),
        acl_file=current / "acl",
    )
    with serve(kind, config, None, enrollment.path / "broker") as running:  # type: ignore[arg-type]
        port = running.port
        gateway = await connect(port, "g-north", gateway_directory)
        await gateway.subscribe(f"{TOPICS.root}/d/+/up/{Verb.UPDATE}")
        live = await connect(port, bad, enrollment.path / "bad")
        other = await connect(port, good, enrollment.path / "good")
        for client, name in ((live, bad), (other, good)):
            await client.publish(TOPICS.up(MemberKind.DEVICE, name, Verb.UPDATE))
        assert {(await gateway.message()).topic.split("/")[4] for _ in range(2)} == {good, bad}

        enrollment.revoke([bad], now=NOW)
        write(enrollment, listed=listed)
        running.reload()
        await shut_out(port, enrollment.path / "bad")
        assert await rejected(port, bad, enrollment.path / "bad")
        # A live connection is closed, or nothing that it sends is delivered.
        with contextlib.suppress(OSError, ssl.SSLError, asyncio.IncompleteReadError, TimeoutError):
            await live.send()
            await live.publish(TOPICS.up(MemberKind.DEVICE, bad, Verb.UPDATE))
        await other.publish(TOPICS.up(MemberKind.DEVICE, good, Verb.UPDATE))
        assert [message.topic.split("/")[4] for message in await gateway.waiting()] == [good]
        assert not await rejected(port, good, enrollment.path / "good")
        live.abort()
        for client in (gateway, other):
            await client.close()


@pytest.mark.long
async def test_cloud_listener_rejects_enrolled_device_but_accepts_gateway(
    enrollment: EnrollmentHarness,
) -> None:
    enrollment.keyring.issue([NewMember(id="broker", role=MemberRole.BROKER, hosts=("localhost",))], now=NOW)
    device = enrollment.enroll("d1").certificate.id
    own = enrollment.keyring.directory / "tls"
    broker = enrollment.keyring.identity_directory("broker") / "tls"
    config = BrokerConfig(
        tls=TlsFiles(
            ca=own / "bundle-cloud.crt", cert=broker / "cert.pem", key=broker / "key.pem", crl=own / "crl-cloud.pem"
        )
    )
    with serve("embedded", config, None, enrollment.path / "broker") as running:  # type: ignore[arg-type]
        assert await rejected(running.port, device, enrollment.path / "d1")
        assert not await rejected(running.port, "g-north", enrollment.keyring.identity_directory("g-north"))


@pytest.mark.long_cases
@pytest.mark.parametrize("listed", LISTED)
def test_acl_patterns_allow_enrolled_devices_and_deny_revoked_ones(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch, listed: bool
) -> None:
    monkeypatch.setattr(render, "MAX_SITE_DEVICES_WITH_USER_BLOCKS", 1)
    enrollment.keyring.issue(
        [NewMember(id=name, role=MemberRole.DEVICE, site="north") for name in ("d-0", "d-1")], now=NOW
    )
    enrollment.keyring.revoke(["d-0", "d-1"], now=NOW)
    enrollment.import_authority()
    names = ["d-1", "d-2", "d-3", "d-4"]
    for name in names:
        enrollment.enroll(name, device=name)
    enrollment.revoke(["d-4"], now=NOW)
    settings = BrokerFiles(out=enrollment.path / "files", listed=listed, topic_prefix="lab")
    acl = load_acl(write_broker_files(enrollment.enroller, settings, now=NOW) / "acl")
    assert acl.patterns
    assert [
        name
        for name in ("d-0", *names, "g-north")
        if acl.allows(Access.WRITE, f"lab/ff1/demo/north/d/{name}/up/update", username=name, client_id=name)
    ] == ["d-1", "d-2", "d-3"]


def test_broker_files_are_replaced_atomically(tmp_path: Path) -> None:
    for number in range(4):
        replace_all(tmp_path, {"acl": b"%d" % number, "crl.pem": b"%d" % number})
        assert {path.read_bytes() for path in (tmp_path / "current").iterdir()} == {b"%d" % number}
    assert len(list(tmp_path.glob("v-*"))) == 2
    assert sorted(path.name for path in tmp_path.iterdir() if not path.name.startswith("v-")) == ["current"]


def test_broker_reloads_even_if_old_files_cannot_be_deleted(enrollment: EnrollmentHarness) -> None:
    settings = BrokerFiles(out=enrollment.path / "files", reload=("touch", str(enrollment.path / "reloaded")))
    settings.out.mkdir()
    (settings.out / f"v-{0:016}").touch()
    write_broker_files(enrollment.enroller, settings, now=NOW)
    assert (enrollment.path / "reloaded").exists()


def test_imported_inventory_matches_the_keyring(enrollment: EnrollmentHarness) -> None:
    assert load_inventory(enrollment.settings.authority / "inventory.toml") == inventory_of(enrollment.keyring)


def test_id_both_enrolled_and_issued_raises_config_error(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", device="d-07")
    enrollment.keyring.issue([NewMember(id="d-07", role=MemberRole.DEVICE, site="north")], now=NOW)
    enrollment.import_authority()
    with pytest.raises(ConfigError, match="d-07"):
        write(enrollment, listed=False)


def test_reload_runs_and_failed_reload_is_logged(
    enrollment: EnrollmentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    mark = enrollment.path / "reloaded"
    settings = BrokerFiles(out=enrollment.path / "files", reload=("touch", str(mark)))
    write_broker_files(enrollment.enroller, settings, now=NOW)
    assert mark.exists()
    assert not caplog.records
    failing = dataclasses.replace(settings, reload=("false",))
    write_broker_files(enrollment.enroller, failing, now=NOW)
    assert "may still be using the old files" in caplog.text
    assert os.path.exists(settings.out / "current" / "acl")

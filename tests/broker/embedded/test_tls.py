"""Only certificates of the fleet are admitted, until they are revoked."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.shared.errors import ConfigError
from tests.broker.certificates import Authority
from tests.broker.conftest import KINDS, serve
from tests.broker.embedded.admission import rejected
from tests.broker.rawclient import RawClient


@pytest.mark.long_cases
@pytest.mark.parametrize("kind", KINDS)
async def test_only_certificates_of_the_fleet_get_in(
    kind: str, authority: Authority, tmp_path: Path, recwarn: pytest.WarningsRecorder
) -> None:
    strangers = Authority(tmp_path / "strangers", name="strangers")
    stranger = strangers.client_context("d-1")
    stranger.load_verify_locations(authority.ca)
    old = authority.client_context("d-1")
    old.maximum_version = ssl.TLSVersion.TLSv1_1
    with serve(kind, BrokerConfig(tls=authority.server_files()), authority, tmp_path) as running:
        assert not await rejected(running.port, authority.client_context("d-1"))
        assert await rejected(running.port, authority.client_context(None)), "no certificate"
        assert await rejected(running.port, stranger), "another authority"
        assert await rejected(running.port, old), "TLS 1.1"
        assert await rejected(running.port, None), "no TLS"
        assert not await rejected(running.port, authority.client_context("d-2")), "it is still there"


async def test_a_revoked_client_is_refused_after_a_reload(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    authority.issue("d-1")
    files = authority.server_files(authority.crl())
    broker = EmbeddedBroker(BrokerConfig(tls=files))
    await broker.start()
    honest = await RawClient.connect(broker.port, "d-2", version=5, tls=authority.client_context("d-2"))
    authority.crl("d-1")
    broker.reload()
    assert await rejected(broker.port, authority.client_context("d-1"))
    await honest.ping()
    # A reload keeps the port and lets new clients in.
    assert not await rejected(broker.port, authority.client_context("d-3"))
    files.crl.write_text("no list")  # type: ignore[union-attr]
    with pytest.raises(ConfigError, match="revocation list"):
        broker.reload()
    assert not await rejected(broker.port, authority.client_context("d-3")), "as it was"
    await honest.disconnect()
    await broker.stop()

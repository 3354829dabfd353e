"""Revocation lists and trust metadata on their way to the coordinator."""

from __future__ import annotations

import asyncio
import functools
from pathlib import Path

import pytest
from fleetfed_testing.replies import reply_table
from fleetfed_testing.scripted_coordinator import Scripted

from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.sdk.client import trust_exchange
from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.trust_exchange import deliver_bundle, deliver_list, fetch_list
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.replies import RevocationSummary, TrustStatus


@pytest.fixture
def path(operator: OperatorConfig, tmp_path: Path) -> Path:
    path = tmp_path / "operator.toml"
    path.write_text(f'identity = "{operator.identity}"\n[broker]\nhost = "127.0.0.1"\nport = {operator.broker.port}\n')
    return path


async def test_revocation_list_and_bundle_are_delivered_unchanged(path: Path, coordinator: Scripted) -> None:
    replies = iter([reply_table(RevocationSummary), reply_table(TrustStatus)])
    coordinator.script = lambda _, message: [coordinator.answer(message, result=next(replies))]
    problem = await asyncio.to_thread(deliver_list, path, b"the list")
    await asyncio.to_thread(deliver_bundle, path, b"the bundle")
    assert not problem
    assert [request.arguments for request, _, _ in coordinator.heard] == [
        {"revocations": b"the list"},
        {"bundle": b"the bundle"},
    ]


async def test_rejected_revocation_list_raises_rejected_error(path: Path, coordinator: Scripted) -> None:
    coordinator.script = lambda _, message: [coordinator.answer(message, error="invalid", detail="an old version")]
    with pytest.raises(RejectedError, match="an old version"):
        await asyncio.to_thread(deliver_list, path, b"the list")


@pytest.mark.long
async def test_timeout_defers_list_delivery_and_fails_bundle_delivery(
    path: Path, broker: EmbeddedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust_exchange, "ControlClient", functools.partial(ControlClient, timeout=0.05))
    await broker.stop()
    assert await asyncio.to_thread(fetch_list, path) is None
    detail = await asyncio.to_thread(deliver_list, path, b"the list")
    assert detail.endswith("To try again, run: fleetfed revoke")
    with pytest.raises(NoAnswerError):
        await asyncio.to_thread(deliver_bundle, path, b"the bundle")

"""The metrics that a gateway keeps of its devices; `tests/monitoring` scrapes a running gateway."""

from __future__ import annotations

import pytest

from fleetfed.gateway.monitoring import GatewayCounters, TelemetryCache
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.telemetry import Telemetry


def test_telemetry_cache_rejects_excess_devices_and_oversized_messages() -> None:
    cache = TelemetryCache(limit=1)
    cache.store("d-0", codec.encode(Telemetry(sent=1)))
    cache.store("d-0", codec.encode(Telemetry(sent=2)))
    with pytest.raises(RemoteProtocolError) as rejected:
        cache.store("d-1", codec.encode(Telemetry()))
    assert rejected.value.reason is RejectReason.OVERLOADED
    cache.keep_only(())
    cache.store("d-1", codec.encode(Telemetry()))
    with pytest.raises(RemoteProtocolError) as rejected:
        cache.store("d-1", b"\x00" * 5000)
    assert rejected.value.reason is RejectReason.TOO_LARGE


def test_dropout_is_counted_only_when_a_ready_or_sleeping_device_is_lost() -> None:
    def dropouts(before: MemberState | None, after: MemberState) -> int:
        counters = GatewayCounters()
        counters.on_presence_changed(before, after)
        return counters.dropouts

    counted = {(before, after) for before in (None, *MemberState) for after in MemberState if dropouts(before, after)}
    assert counted == {(MemberState.READY, MemberState.LOST), (MemberState.SLEEPING, MemberState.LOST)}

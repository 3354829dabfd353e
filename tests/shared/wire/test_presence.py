"""Presence messages of any format are read."""

from __future__ import annotations

import msgpack
import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.version import FORMAT_VERSION
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.presence import format_mismatch, read_presence


@pytest.mark.parametrize("stated", [{"format": FORMAT_VERSION + 1, "state": "dreaming", "labels": 7}])
def test_presence_with_different_format_version_is_read_as_not_ready(stated: dict[str, object]) -> None:
    presence = read_presence(msgpack.packb({"state": "ready", "session": 1, "software": "fleetfed-device 9"} | stated))
    assert (presence.state, presence.problem) == (MemberState.NOT_READY, "other_format")
    assert f"d-1 ('fleetfed-device 9') has format {stated.get('format', 1)}" in format_mismatch("d-1", presence)
    assert read_presence(msgpack.packb({"state": "lost", "session": 1, "format": 9})).state is MemberState.LOST
    with pytest.raises(RemoteProtocolError) as caught:
        read_presence(msgpack.packb({"state": "ready", "session": 1, "labels": 7, "format": FORMAT_VERSION}))
    assert caught.value.reason is RejectReason.MALFORMED

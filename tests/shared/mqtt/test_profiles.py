from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.device.config import DeviceEndpoint
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.mqtt.profiles import QUOTAS, Profile
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.messages import Held
from fleetfed.shared.wire.topics import SiteTopics


@pytest.mark.parametrize("profile", Profile)
def test_chunk_fits_the_profile_size_limits_in_every_encoding(profile: Profile) -> None:
    chunk, quotas = Endpoint(host="h", profile=profile).chunk, QUOTAS[profile]
    held = Held(topic=SiteTopics("f" * 48, "_").blob(bytes(16), 8191), payload=bytes(chunk))
    assert chunk <= quotas.max_payload_bytes(retain=True)
    for payload in (codec.encode(held), split(bytes(16), bytes(1 << 20), chunk=chunk)[0]):
        assert len(payload) <= min(quotas.max_payload_bytes(retain=False), quotas.unconfirmed)


def test_a_profile_bounds_keepalive_session_expiry_and_chunks() -> None:
    aws = Endpoint(host="h", profile=Profile.AWS_IOT, chunk_kib=60).connection(client_id="g", identity=Path())
    azure = DeviceEndpoint(host="h", profile=Profile.AZURE_EVENT_GRID).connection(client_id="d", identity=Path())
    assert (aws.keepalive, aws.session_expiry, aws.chunk) == (30, 86400, 61440)
    assert (azure.keepalive, azure.session_expiry, azure.chunk) == (60, 8 * 3600, 61440)


def test_topic_prefix_with_too_many_levels_for_the_profile_is_rejected() -> None:
    Endpoint(host="h", profile=Profile.AWS_IOT, topic_prefix="lab/")
    with pytest.raises(ConfigError, match=r"topic_prefix has too many levels \(2\); profile aws-iot allows at most 1"):
        Endpoint(host="h", profile=Profile.AWS_IOT, topic_prefix="lab/one")

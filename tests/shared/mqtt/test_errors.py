"""The errors of an MQTT session say which limit was hit."""

from __future__ import annotations

import pytest

from fleetfed.shared.mqtt.errors import PACKET_TOO_LARGE_CODE, MessageTooLargeError, PublishRejectedError


@pytest.mark.parametrize(("code", "text"), [(0x87, "0x87"), (0x97, "0x97 (quota exceeded)")])
def test_publish_rejection_message_explains_quota_reason_codes(code: int, text: str) -> None:
    assert str(PublishRejectedError("a/b", code)) == f"a/b: rejected with reason code {text}"


def test_message_too_large_error_is_a_publish_rejected_error() -> None:
    with pytest.raises(PublishRejectedError, match=r"a/b: not sent: .* 11 bytes, but the profile allows 10") as caught:
        raise MessageTooLargeError("a/b", 11, 10, "the profile")
    assert caught.value.code == PACKET_TOO_LARGE_CODE

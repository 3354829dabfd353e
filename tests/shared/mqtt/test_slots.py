"""The names of an operator's connection slots."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.mqtt.slots import CONNECTION_SLOTS_PER_OPERATOR, member_of, slot_certificate, slot_names
from fleetfed.shared.wire.topics import MemberKind, SiteTopics, Verb


def test_every_slot_belongs_to_its_operator_and_has_its_own_certificate() -> None:
    names = ["alice", *slot_names("alice")]
    assert {member_of(name) for name in names} == {"alice"}
    assert len({slot_certificate(Path("tls/cert.pem"), name) for name in names[1:]}) == CONNECTION_SLOTS_PER_OPERATOR


def test_slot_name_is_not_a_valid_member_id() -> None:
    topics = SiteTopics("demo", "north")
    assert topics.up(MemberKind.DEVICE, "alice-1", Verb.STATE)
    with pytest.raises(FleetFedError):
        topics.up(MemberKind.DEVICE, slot_names("alice")[0], Verb.STATE)

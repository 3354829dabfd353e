"""The users file of NATS grants exactly what Mosquitto's access list grants."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from fleetfed.broker.acl import Access
from fleetfed.broker.nats import render_users
from fleetfed.broker.topic_filter import topic_matches
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole, Pki
from fleetfed.shared.clock import unix_ms
from tests.broker.small_fleet import FLEET, NAMES, TOPICS, granted


@pytest.mark.parametrize("name", NAMES)
def test_nats_grants_the_same_permissions_as_the_acl(name: str) -> None:
    users = nats_users()
    for access, key in ((Access.READ, "subscribe"), (Access.WRITE, "publish")):
        filters = [each.replace(".", "/").replace("*", "+").replace(">", "#") for each in users[name][key]]
        # `a.>` does not match `a`, but `a/#` does, so both are listed.
        assert {topic for topic in TOPICS if any(topic_matches(each, topic) for each in filters)} == granted(
            name, access
        )


def nats_users() -> dict[str, Any]:
    """Parse the users file by common name; it is JSON except for equals signs, missing commas and the comment."""
    text = render_users(FLEET)
    found = re.findall(
        r'user = "CN=([^,]+),OU=[a-z]+,O=demo".*?publish = (\[.*?\]),\s+subscribe = (\[.*?\])', text, re.S
    )
    return {name: {"publish": json.loads(write), "subscribe": json.loads(read)} for name, write, read in found}


def test_nats_identifies_users_by_certificate_subject() -> None:
    text = render_users(FLEET)
    for subject in ("CN=c-main,OU=coordinator", "CN=g-north,OU=gateway", "CN=d-1,OU=device", "CN=o-alice,OU=operator"):
        assert f'"{subject},O=demo"' in text


@pytest.mark.parametrize("role", [role for role in MemberRole if role.is_operator])
def test_users_file_has_the_issued_subject_of_every_kind_of_operator(tmp_path: Path, role: MemberRole) -> None:
    files = Pki.create(tmp_path / "ca", "demo", now=unix_ms()).issue(
        "o-alice", role, tmp_path / "tls", now=unix_ms(), days=1
    )
    assert files.cert is not None
    assert x509.load_pem_x509_certificate(files.cert.read_bytes()).subject.rfc4514_string() in render_users(FLEET)

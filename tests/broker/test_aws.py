"""The policies are evaluated by AWS's documented rules; no test reaches the service."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from fleetfed_testing.engines import MosquittoBroker
from fleetfed_testing.local_fleet import prepared

from fleetfed.broker.acl import Access, parse_acl
from fleetfed.broker.aws import render_policies
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.render import render_acl
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.slots import member_of
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import VERB_RULES, MemberKind

ARN = "arn:aws:iot:ap-southeast-2:123456789012"


def fleet(pad: int = 0) -> Inventory:
    """Return a fleet of two tiers whose ids have at least ``pad`` characters."""
    north, south, upper, lower = (name.ljust(pad, "x") for name in ("north", "south", "g-north", "g-south"))
    return Inventory(
        fleet="demo".ljust(pad, "x"),
        sites={"_": "c-main", north: upper, south: lower},
        operators=("alice", "bob"),
        members={
            upper: BrokerMember(MemberKind.GATEWAY, "_"),
            lower: BrokerMember(MemberKind.GATEWAY, north),
            "d-1": BrokerMember(MemberKind.DEVICE, north),
            "d-12": BrokerMember(MemberKind.DEVICE, south),
        },
        topic_prefix="lab".ljust(pad, "x"),
        client_id_prefix="a-",
    )


class Certificate:
    """A certificate with the policies that docs/how-to/brokers.md says to attach to it."""

    def __init__(self, name: str, inventory: Inventory, files: Mapping[str, str]) -> None:
        member, role = inventory.members.get(name), f"id-{member_of(name)}"
        if member is not None and member.kind is MemberKind.DEVICE:
            role = f"devices-{member.site}"
        self.policies = [text for file, text in files.items() if file.partition(".")[0] == role]
        self._statements = [
            statement
            for text in self.policies
            for statement in json.loads(text.replace("${iot:Certificate.Subject.CommonName}", name))["Statement"]
        ]

    def may(self, action: str, resource: str) -> bool:
        """``*`` matches any characters, ``+`` and ``#`` only themselves, and what is not allowed is denied."""
        return any(
            statement["Effect"] == "Allow"
            and f"iot:{action}" in statement["Action"]
            and fnmatchcase(f"{ARN}:{resource}", each)
            for statement in self._statements
            for each in statement["Resource"]
        )


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["c-main", "g-north", "g-south", "d-1", "d-12", "alice", "alice@2"])
def test_aws_policy_grants_the_same_permissions_as_the_acl(name: str) -> None:
    inventory = fleet()
    certificate, acl = Certificate(name, inventory, render_policies(inventory, ARN)), parse_acl(render_acl(inventory))
    topics = {"b/plan": True, "b/blob/00/0": True, "json/default/status": True, "json/default/event": False} | {
        f"{kind}/{member}/{rule.direction}/{verb}": rule.retain
        for verb, rule in VERB_RULES.items()
        for kind in MemberKind
        for member in (member_of(name), "d-12", "bob")
    }
    for site in inventory.sites:
        for end, retained in topics.items():
            topic = f"{inventory.root(site)}/{end}"
            read, write = (
                acl.allows(each, topic, username=name, client_id=name) for each in (Access.READ, Access.WRITE)
            )
            assert certificate.may("Receive", f"topic/{topic}") is read, topic
            assert certificate.may("Subscribe", f"topicfilter/{topic}") is read, topic
            assert certificate.may("Publish", f"topic/{topic}") is write, topic
            assert certificate.may("RetainPublish", f"topic/{topic}") is (write and retained), topic
    assert [
        each for each in (name, f"a-{name}", f"a-{name}2", "a-bob") if certificate.may("Connect", f"client/{each}")
    ] == [f"a-{name}"]
    assert not certificate.may("Subscribe", "topicfilter/#")


@pytest.mark.parametrize("pad", [0, 48])
def test_policies_stay_within_the_documented_limits(pad: int) -> None:
    inventory = fleet(pad)
    files = render_policies(inventory, ARN)
    assert max(len("".join(text.split())) for text in files.values()) <= 2048
    assert all(re.fullmatch(r"[\w+=,.@-]{1,128}", name) for name in files)
    for name in (*inventory.members, "c-main", "alice"):
        assert 1 <= len(Certificate(name, inventory, files).policies) <= 10


@pytest.mark.parametrize(
    ("arn", "prefix", "message"),
    [("", "", "ARN '' is invalid"), ("arn:aws:iot:*:*", "", "12-digit account"), (ARN, "a/b", "has 2 levels")],
)
def test_prefix_or_arn_that_is_invalid_on_aws_is_rejected(arn: str, prefix: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        render_policies(replace(fleet(), topic_prefix=prefix), arn)


class LoggingMosquitto(MosquittoBroker):
    """Mosquitto without an access list, which logs every packet."""

    def lay_out(self, directory: Path, keyring: Keyring) -> None:
        super().lay_out(directory, keyring)
        self.inventory, self.log = inventory_of(keyring), directory / "packets.log"
        config = directory / "mosquitto.conf"
        text = re.sub(
            r"(?m)^(acl_file|global_plugin|plugin_opt_acl_file|log_\w+|connection_messages) .*\n",
            "",
            config.read_text(),
        )
        config.write_text(f"log_type all\nlog_timestamp false\nlog_dest file {self.log}\n{text}")

    def requests(self) -> set[tuple[str, str, str]]:
        """Return who did what on which resource, in the terms of AWS."""
        text, found = self.log.read_text(), set()
        for pattern, action, kind in (
            (r"Received PUBLISH from (\S+) \(.*'(.+)'", "Publish", "topic"),
            (r"Received PUBLISH from (\S+) \(.*r1, .*'(.+)'", "RetainPublish", "topic"),
            (r" as (\S+) \(.*\nWill message specified .*\(r1, .*\n\t(.+)", "RetainPublish", "topic"),
            (r"Sending PUBLISH to (\S+) \(.*'(.+)'", "Receive", "topic"),
            (r"(?m)^(\S+) [012] (\S+)$", "Subscribe", "topicfilter"),
        ):
            matches = re.findall(pattern, text)
            assert matches, pattern
            found |= {(name, action, f"{kind}/{topic}") for name, topic in matches}
        return found


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
async def test_aws_policies_allow_every_request_of_a_running_fleet(tmp_path: Path) -> None:
    broker, rounds = LoggingMosquitto(), {"mode": "secure", "minimum_cohort": 2}
    async with prepared(tmp_path, devices=2, cohort=2, tiers=2, engine=broker, rounds=rounds) as running:
        running.settings = replace(running.settings, broker={"profile": "aws-iot", "topic_prefix": "lab"})
        await running.start()
        await running.begin(1)
        await running.held_by_all(2)
        await running.ask(Command.ROUND_STATUS)
    inventory = replace(broker.inventory, topic_prefix="lab")
    files, requests = render_policies(inventory, ARN), broker.requests()
    assert {member_of(name) for name, _, _ in requests} == {*inventory.members, "coordinator", "operator"}
    assert [each for each in requests if not Certificate(each[0], inventory, files).may(*each[1:])] == []

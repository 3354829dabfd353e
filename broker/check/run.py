"""Run all checks against one broker and clean up afterward."""

from __future__ import annotations

import asyncio
import contextlib

from fleetfed.broker.check.access import AccessChecks
from fleetfed.broker.check.client import Client
from fleetfed.broker.check.features import FeatureChecks
from fleetfed.broker.check.findings import Finding, Result
from fleetfed.broker.check.target import Target
from fleetfed.shared.mqtt.connection import ConnectError
from fleetfed.shared.mqtt.diagnosis import diagnose
from fleetfed.shared.mqtt.reasons import ReasonCode
from fleetfed.shared.wire.topics import MemberKind


async def check_broker(target: Target, *, timeout: float) -> list[Finding]:
    """Return the findings; ``timeout`` is the seconds to wait for each answer or message."""
    client = Client(target.connection, timeout=timeout)
    try:
        await _choose_version(client)
    except ConnectError as error:
        return [await _no_connection(client, error)]
    findings = [
        Finding("connection", Result.PASSED, f"as {target.connection.client_id}"),
        await _check_version(client, target, timeout=timeout),
    ]
    try:
        features = FeatureChecks(client, target)
        await features.find_echo()
        access = AccessChecks(client, target, features.no_echo)
        for check in (
            features.retained,
            features.wildcards,
            features.wills,
            features.sessions,
            features.message_size,
            features.retained_size,
            features.subscriptions,
            access.may_publish,
            access.other_topics,
            access.may_subscribe,
            access.may_not_publish,
            access.may_not_receive,
            features.rates,
        ):
            findings.append(await check())
    except ConnectError as error:
        fix = client.fix(error.code, "Stop other processes that use this identity, then retry")
        findings.append(Finding("remaining checks", Result.FAILED, str(error), fix))
    finally:
        await _clean_up(client)
    if client.retained:
        leftover_topics = ", ".join(map(target.connection.to_broker, sorted(client.retained)))
        findings.append(
            Finding(
                "cleanup", Result.FAILED, f"may be retained: {leftover_topics}", "Publish an empty retained message"
            )
        )
    return findings


async def _choose_version(client: Client) -> None:
    try:
        async with client.connected():
            return
    except ConnectError as error:
        # A broker without MQTT 5 reports that, or just closes the connection. In both cases, retry with 3.1.1.
        if not error.closed and error.code != ReasonCode.UNSUPPORTED_PROTOCOL_VERSION:
            raise
    client.version5 = False
    async with client.connected():
        return


async def _check_version(client: Client, target: Target, *, timeout: float) -> Finding:
    check = "MQTT version"
    if not client.version5:
        return Finding(check, Result.MISSING, "3.1.1 only, so rejections have no reason codes")
    if target.kind is not MemberKind.OPERATOR:
        return Finding(check, Result.PASSED, "5")
    # The other checks use MQTT 5 for its reason codes, but an operator's commands use only 3.1.1.
    like_commands = Client(target.connection, timeout=timeout)
    like_commands.version5 = False
    try:
        async with like_commands.connected():
            return Finding(check, Result.PASSED, "5 and 3.1.1")
    except ConnectError as error:
        found = f"an operator's commands need 3.1.1, but only 5 connects ({error})"
        fix = "Allow MQTT 3.1.1 (Mosquitto: add 4 to accept_protocol_versions)"
        return Finding(check, Result.FAILED, found, client.fix(error.code, fix))


async def _no_connection(client: Client, error: ConnectError) -> Finding:
    if error.code is None:
        cause = await asyncio.to_thread(diagnose, client.config)
        return Finding("connection", Result.FAILED, cause, "Check [broker] host, port, ca, websocket, alpn and proxy")
    fix = "Check [broker] username, password_file, cert and client_id_prefix, or authorize the member at the broker"
    return Finding("connection", Result.FAILED, str(error), client.fix(error.code, fix))


async def _clean_up(client: Client) -> None:
    """Clear the scratch topics. The clean start also ends the session that the checks left."""
    with contextlib.suppress(ConnectError):
        async with client.connected():
            for topic in sorted(client.retained):
                await client.publish(topic, b"", retain=True)

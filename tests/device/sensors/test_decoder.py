"""Payloads of common publishers become readings, and anything else is counted."""

from __future__ import annotations

import json
import sys
from collections import Counter
from typing import Any

import pytest
from fleetfed_testing.pumps import START, WINDOW, model
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device.sensors.batch import Batch
from fleetfed.device.sensors.decoder import Decoder, decode_label
from fleetfed.shared.data.readings import selection
from fleetfed.shared.data.readings.payloads import SkippedError
from fleetfed.shared.data.sensor_config import ANY_VALUE, ChannelSource, SensorConfig
from fleetfed.shared.mqtt.message import Message

TELEGRAF: dict[str, Any] = {"field": "fields.flow", "time": "timestamp"}


def decode(payload: str | bytes, *, topic: str = "a/p1/b", retain: bool = False, **source: Any) -> Any:
    decoder, series = (
        Decoder(SensorConfig(channels={"flow": ChannelSource(topic="a/+/b", **source)})),
        model().card.series,
    )
    assert series
    decoder.set_windows([(series, WINDOW)])
    message = Message(topic, payload.encode() if isinstance(payload, str) else payload, retain, 0)
    readings = [(each.time - START, each.value) for each in decoder.readings(message, START)]
    return [*readings, *(cause for _, cause in decoder.skipped)]


@pytest.mark.parametrize(
    ("payload", "source", "expected"),
    [
        ("21.5\n", {}, (0, 21.5)),
        ("ON", {}, (0, 1)),
        ("50", {"scale": 0.5, "offset": -5.0}, (0, 20)),
        ('{"flow": 7, "last_seen": "2030-03-17T18:46:30+01:00"}', {"time": "last_seen", "retain": True}, (-10, 7)),
        ('{"Time": "2030-03-17T17:46:30", "ENERGY": {"Power": [1, 2]}}', {"field": "ENERGY.Power.1"}, (0, 2)),
        ('{"fields": {"flow": 3}, "name": "pump", "timestamp": 1899999990}', TELEGRAF, (-10, 3)),
        ('{"metrics": [{"fields": {"flow": 3}, "timestamp": 1899999990000}]}', TELEGRAF, (-10, 3)),
        ('pump,host=a\\ b note="x, flow=9",flow=3i 1899999990000000000\n', TELEGRAF, (-10, 3)),
        pytest.param("1" * 70_000, {}, "too_large", id="large"),
        pytest.param("[" * 60_000, {}, "not_json", id="deep"),
        pytest.param('a b="' * 13_000, {}, "not_json", id="quotes"),
        (b"\xff\xfe", {"field": "flow"}, "not_json"),
        ('{"other": 1}', {}, "no_field"),
        *((each, {}, "not_a_number") for each in ("nan", "", "1e999", '{"flow": null}', '{"flow": [1]}', "unknown")),
        ("1", {"retain": True}, "retained"),
        *(
            (f'{{"flow": 1, "t": {each}}}', {"time": "t"}, "bad_time")
            for each in ('"2030-03-17T17:46:30"', 12, START + 61, START - 29 * 86_400, "NaN", "{}")
        ),
        ("-127", {}, "out_of_range"),
        ("1", {"topic": "a/\x1b[2J/b"}, "bad_machine"),
    ],
)
def test_a_payload_gives_its_reading_or_one_cause(payload: str, source: Any, expected: Any) -> None:
    assert decode(payload, **source) == [expected]


@pytest.mark.parametrize("topic", ["a/b", "a/p/q/b", "x/p1/b", "a/p1/b/c"])
def test_another_topic_is_not_the_channels(topic: str) -> None:
    assert decode("1", topic=topic) == []


@given(st.binary() | st.text('{}[]":, =\\019e-.fieldsow\n'))
def test_no_payload_raises_or_goes_uncounted(payload: str | bytes) -> None:
    assert decode(payload, **TELEGRAF)


@pytest.mark.parametrize(
    "payload",
    ["[]", "normal", '{"label": "a"}', '{"label": "", "since": 1}', '{"label": "a", "since": 1, "until": 2}'],
)
def test_an_invalid_label_is_skipped(payload: str) -> None:
    with pytest.raises(SkippedError):
        decode_label(Message("label", payload.encode(), False, 0), START)


SPARKPLUG = [{"timestamp": START, "metrics": [{"name": "flow", "value": 75}, {"name": "amps", "value": 6}]}]
KEPWARE = [{"values": [{"id": tag, "v": v, "q": v > 0}]} for tag, v in [("P.Amps", 6), ("P.Flow", 75), ("P.Flow", 0)]]
SENDERS = [{"id": 5, "flow": 75}, {"id": 9, "flow": 6}, {"id": 5, "flow": 76}]
OPC_UA = [[{"Messages": [{"Payload": {"P": 1, "P.Flow": {"Value": 75}}}, {"Payload": {"P.Amps": {"Value": 6}}}]}]]
LINES = ["pump,host=a flow=75\npump,host=b/c flow=6"]


@pytest.mark.parametrize(
    ("messages", "source", "expected"),
    [
        (SPARKPLUG, {"field": "value", "where": {"name": "flow"}, "time": "timestamp"}, "75"),
        (SPARKPLUG, {"field": "value"}, "ambiguous"),
        (KEPWARE, {"field": "v", "where": {"id": "P.Flow"}}, "75 bad_quality"),
        (KEPWARE, {"field": "v", "where": {"id": "P.Flow", "q": True}}, "75"),
        (KEPWARE, {"field": "v"}, "ambiguous"),
        (KEPWARE, {"field": "values.0.v"}, "no_field"),
        (SENDERS, {"where": {"id": 5}}, "75 76"),
        (SENDERS, {"where": {"id": "*"}}, "75 6 76"),
        (SENDERS, {"where": {"di": 5}}, "no_field"),
        (SENDERS, {}, "75 ambiguous"),
        ([{"list": [each]} for each in SENDERS], {"field": "list.0.flow"}, "75 ambiguous"),
        (OPC_UA, {"field": "Payload.P.Flow.Value"}, "75"),
        (LINES, {"field": "fields.flow", "where": {"tags.host": "+"}}, "a75 b%2Fc6"),
        (LINES, {"field": "fields.flow"}, "ambiguous"),
        ([[{"flow": 1}, {"flow": 1}], [{"flow": 2}, {"flow": 3}]], {}, "1 ambiguous"),
        ([{"flow": 1, "t": START}, {"flow": 2, "t": START}], {"time": "t"}, "1 ambiguous"),
    ],
)
def test_records_of_several_senders_are_selected_or_counted(messages: Any, source: Any, expected: str) -> None:
    decoder = Decoder(SensorConfig(channels={"flow": ChannelSource(topic="plant", **source)}))
    found = []
    for each in messages:
        message = Message("plant", (each if isinstance(each, str) else json.dumps(each)).encode(), False, 0)
        found += [f"{reading.machine}{reading.value:g}" for reading in decoder.readings(message, START)]
    assert [*found, *(cause for _, cause in decoder.skipped)] == expected.split()


def test_a_replaced_sender_counts_after_an_hour() -> None:
    decoder = Decoder(SensorConfig(channels={"flow": ChannelSource(topic="plant")}))
    counts = []
    for delay, sender in [(0, 5), (1, 9), (3600, 9), (3601, 9)]:
        message = Message("plant", json.dumps({"id": sender, "flow": 1}).encode(), False, 0)
        counts.append(len(list(decoder.readings(message, START + delay))))
    assert counts == [1, 0, 0, 1]


def test_selector_for_the_envelope_alone_does_not_select_a_tag() -> None:
    payload = '{"device": "p", "metrics": [{"name": "Temp", "value": 99}]}'
    assert decode(payload, field="value", where={"device": "p"}) == ["ambiguous"]
    assert decode(payload, field="value", where={"device": "p", "name": "Temp"}) == [(0, 99)]


@pytest.mark.parametrize(("status", "is_bad"), [("0", False), ("2147483648", True), ('{"Symbol": "BadTimeout"}', True)])
def test_opc_ua_value_with_a_bad_status_is_skipped(status: str, is_bad: bool) -> None:
    found = decode(f'{{"Flow": {{"Value": 5, "StatusCode": {status}}}}}', field="Flow.Value")
    assert found == ["bad_quality" if is_bad else (0, 5)]


def test_unusable_message_of_another_sender_costs_no_reading() -> None:
    decoder = Decoder(SensorConfig(channels={"flow": ChannelSource(topic="a")}))
    sent = b'{"id": "b", "flow": "x"}', b'{"id": "a", "flow": 5}'
    assert [each.value for payload in sent for each in decoder.readings(Message("a", payload, False, 0), START)] == [5]


FIELDS = st.sampled_from(["id", "line", "tags.host"])
TEXTS = st.sampled_from(["a", " a", "b", "1", 1, True, "x/a"])
RECORDS = st.dictionaries(st.sampled_from(["id", "line", "tags"]), TEXTS | st.fixed_dictionaries({"host": TEXTS}))
CONDITIONS = st.dictionaries(FIELDS, TEXTS | st.sampled_from([ANY_VALUE, "+", "x/+"]), max_size=3)


@pytest.mark.long
@given(st.lists(RECORDS, min_size=1, max_size=6), st.lists(CONDITIONS, min_size=1, max_size=4))
@settings(derandomize=True, max_examples=60)
def test_indexed_batch_selects_and_counts_like_a_test_of_every_record(records, conditions):
    def outcomes(candidates, where, errors):
        selected = []
        for record in candidates:
            try:
                if (machine := selection.select(record, where)) is not None:
                    selected.append((machine, record))
            except SkippedError as error:
                errors[error.cause] += 1
        return selected, errors

    batch = Batch(json.dumps(records).encode())
    for where in conditions:
        candidates, errors = batch.narrow(where)
        assert outcomes(candidates, where, errors) == outcomes(records, where, Counter())


@pytest.mark.parametrize(
    ("payload", "where", "cause"),
    [("{torn", {}, "not_json"), ('[{"v": 1}, {"v": 2}]', {"id": "T"}, "no_field"), ("21.5", {"id": "T"}, "no_field")],
)
def test_every_channel_counts_a_message_that_it_cannot_use(payload, where, cause):
    decoder = Decoder(SensorConfig(channels=dict.fromkeys("ab", ChannelSource(topic="t", where=where))))
    assert not list(decoder.readings(Message("t", payload.encode(), False, 0), START))
    assert decoder.skipped.keys() == {("a", cause), ("b", cause)}


def test_status_at_any_depth_of_nesting_ends_nothing():
    limit = sys.getrecursionlimit()
    payloads = (f'{{"Value": 1, "Status": {"[" * depth}{"]" * depth}}}' for depth in range(limit - 150, limit))
    assert {decode(payload, field="Value")[0] for payload in payloads} <= {(0, 1), "not_json"}

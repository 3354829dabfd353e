"""Describe the JSON topics in AsyncAPI 3.0, from the dataclasses of their messages. `generate.py` writes the file."""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Callable
from enum import Enum
from typing import Annotated, Any

from fleetfed.device.sensors.messages import SensorLabel, SensorResult, SensorStatus, SensorTopics
from fleetfed.shared.control.json_messages import JsonAnswer, JsonCommand, JsonEvent, JsonRequest
from fleetfed.shared.control.replies import RoundStatus
from fleetfed.shared.schema import OTHER_KEYS_METADATA, Length, Range
from fleetfed.shared.version import FORMAT_VERSION
from fleetfed.shared.wire.topics import CLOUD_SITE, JsonTopic, MemberKind, SiteTopics, Verb

Json = dict[str, Any]
_TYPES: dict[object, object] = {
    bool: "boolean",
    int: "integer",
    float: ["number", "null"],
    str: "string",
    type(None): "null",
}
_PARAMETERS = {
    "fleet": "The fleet's name.",
    "task": "The task's name, or `default`.",
    "login": "The id of an operator or a viewer.",
    "results": "A device's setting `data.sensors.results`. These topics are on its sensors' broker.",
    "machine": "The machine's name. The level is omitted if the channels' topics have no wildcard.",
}
_TOPICS = SiteTopics("fleet", CLOUD_SITE)
_CHANNELS = {
    "status": (_TOPICS.json("task", JsonTopic.STATUS), RoundStatus),
    "event": (_TOPICS.json("task", JsonTopic.EVENT), JsonEvent),
    "request": (_TOPICS.up(MemberKind.OPERATOR, "login", Verb.JSON_REQUEST), JsonRequest),
    "answer": (_TOPICS.down(MemberKind.OPERATOR, "login", Verb.JSON_RESPONSE), JsonAnswer),
    "sensorResult": (SensorTopics("results").result("machine"), SensorResult),
    "sensorLabel": (SensorTopics("results").label("machine"), SensorLabel),
    "sensorStatus": (SensorTopics("results").status, SensorStatus),
}


@dataclasses.dataclass
class _Schemas:
    notes: Callable[[type], dict[str, str]]
    named: Json = dataclasses.field(default_factory=dict)

    def of(self, hint: Any) -> Json:
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if origin is Annotated:
            inner, bound = arguments[:2]
            if isinstance(bound, Length) and inner is str:
                return self.of(inner) | {"minLength": bound.low, "maxLength": bound.high}
            return self.of(inner) | ({"minimum": bound.low} if isinstance(bound, Range) else {})
        if origin in (types.UnionType, typing.Union):
            return {"anyOf": [self.of(each) for each in arguments]}
        if origin is tuple:
            return {"type": "array", "items": self.of(arguments[0])}
        if origin is dict:
            return {"type": "object", "additionalProperties": arguments[1] is Any or self.of(arguments[1])}
        if hint in _TYPES:
            return {"type": _TYPES[hint]}
        if issubclass(hint, Enum):
            return {"type": "string", "enum": [each.value for each in hint]}
        self.named[hint.__name__] = self._object(hint)
        return {"$ref": f"#/components/schemas/{hint.__name__}"}

    def _object(self, kind: Any) -> Json:
        hints, notes = typing.get_type_hints(kind, include_extras=True), self.notes(kind)
        fields = [each for each in dataclasses.fields(kind) if each.metadata != OTHER_KEYS_METADATA]
        described = {name: {"description": text} for name, text in notes.items()}
        return {
            "type": "object",
            "description": kind.__doc__.splitlines()[0],
            "properties": {each.name: self.of(hints[each.name]) | described.get(each.name, {}) for each in fields},
            "required": [each.name for each in fields if each.default is each.default_factory],
            "additionalProperties": len(fields) < len(dataclasses.fields(kind)),
        }


def document(notes: Callable[[type], dict[str, str]]) -> Json:
    """Return the AsyncAPI document. ``notes`` returns the descriptions of a dataclass's fields."""
    schemas, channels = _Schemas(notes), {}
    for name, (topic, kind) in _CHANNELS.items():
        levels = topic.split("/")
        paired = {"correlationId": {"location": "$message.payload#/id"}} if kind in (JsonRequest, JsonAnswer) else {}
        channels[name] = {
            "address": "/".join(f"{{{each}}}" if each in _PARAMETERS else each for each in levels),
            "parameters": {each: {"description": text} for each, text in _PARAMETERS.items() if each in levels},
            "messages": {name: {"payload": schemas.of(kind), **paired}},
        }
    schemas.named[JsonRequest.__name__] |= {
        "if": {"properties": {"command": {"const": JsonCommand.STATUS}}},
        "else": {"required": ["id"], "properties": {"id": {"minLength": 1}}},
    }
    return {
        "asyncapi": "3.0.0",
        "info": {
            "title": "FleetFed",
            "version": str(FORMAT_VERSION),
            "description": "The coordinator's round control and the devices' results in JSON, for MQTT 3.1.1 and 5. "
            "A `topic_prefix` precedes the coordinator's addresses.",
        },
        "defaultContentType": "application/json",
        "channels": channels,
        "operations": {
            "publishStatus": _operation("send", "status", retain=True),
            "publishEvent": _operation("send", "event"),
            "publishSensorResult": _operation("send", "sensorResult", retain=True),
            "publishSensorStatus": _operation("send", "sensorStatus", retain=True),
            "takeSensorLabel": _operation("receive", "sensorLabel"),
            "answerRequest": _operation("receive", "request")
            | {
                "description": "An MQTT 5 response topic must be the answer's address, optionally followed by `-NAME`.",
                "reply": {"channel": {"$ref": "#/channels/answer"}},
            },
        },
        "components": {"schemas": schemas.named},
    }


def _operation(action: str, channel: str, *, retain: bool = False) -> Json:
    bindings = {"mqtt": {"qos": 1, "retain": retain}}
    return {"action": action, "channel": {"$ref": f"#/channels/{channel}"}, "bindings": bindings}

"""Generate the parts of the documentation that come from the code, such as topics, messages and settings.

Each generated part is between ``<!-- generated: NAME -->`` and ``<!-- end -->``. Run ``python docs/generate.py``
after a change. With ``--check``, the script changes nothing and fails if a part is stale.
It also copies the alert rules into the Ansible collection.
"""

from __future__ import annotations

import argparse
import ast
import dataclasses
import inspect
import json
import re
import runpy
import sys
import types
import typing
from collections.abc import Callable, Mapping
from pathlib import Path

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.service import BrokerServiceConfig
from fleetfed.cli.join.parser import make_parser as join_parser
from fleetfed.cloud_coordinator.authority.enrollment.config import EnrollConfig
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.device.cli import make_parser as device_parser
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.gateway.cli import make_parser as gateway_parser
from fleetfed.gateway.config import GatewayConfig
from fleetfed.gateway.machine.round_state import RoundMachine
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.shared import errors
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.model import recipe
from fleetfed.shared.model.start import Start
from fleetfed.shared.monitoring import failures
from fleetfed.shared.monitoring.catalog import CATALOG, DEFAULT_PORTS
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.schema import tag_of
from fleetfed.shared.trust.verifier import ALLOWED_SENDERS
from fleetfed.shared.wire import (
    analytics,
    decisions,
    devices,
    masking,
    messages,
    privacy,
    results,
    sites,
    telemetry,
    topics,
    trust,
)
from fleetfed.shared.wire.envelope import MAX_BODY_BYTES_BY_KIND

DOCS = Path(__file__).parent
ASYNCAPI = DOCS / "reference" / "asyncapi.json"
ALERTS = DOCS.parent / "deploy" / "monitoring" / "alerts.yml"
COLLECTION_ALERTS = DOCS.parent / "ansible" / "roles" / "monitoring" / "files" / "fleetfed.rules"
_PART = re.compile(r"(<!-- generated: (?P<name>[\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)


def table(head: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    """A Markdown table."""
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    return "\n".join([*lines, *("| " + " | ".join(row) + " |" for row in rows)])


def _enum_docs(module: object, enum: str) -> dict[str, str]:
    """The docstring under each member of an enum, which Python itself does not keep."""
    tree = ast.parse(inspect.getsource(module))  # type: ignore[arg-type]
    (body,) = (node.body for node in tree.body if isinstance(node, ast.ClassDef) and node.name == enum)
    found = {}
    for node, after in zip(body, [*body[1:], None], strict=True):
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            text = after.value.value if isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant) else ""
            found[node.targets[0].id] = str(text).strip()
    return found


class TopicRow(typing.NamedTuple):
    """One topic, without the levels ``ff1/{fleet}/``."""

    topic: str
    publisher: str
    payload: str
    retained: bool
    qos: int = 1


def _topic_table(rows: list[TopicRow]) -> str:
    return table(
        ("Topic below `ff1/{fleet}/`", "Publisher", "Payload", "Retained", "QoS"),
        [(f"`{row.topic}`", row.publisher, row.payload, "yes" if row.retained else "no", str(row.qos)) for row in rows],
    )


def _member_topics(kind: topics.MemberKind, *, node: str, site: str = "{site}") -> list[TopicRow]:
    """The topics of one kind of member: first what it publishes, then what ``node`` sends to it."""
    payloads = _enum_docs(topics, "Verb")
    rows = []
    for direction, publisher in ((topics.Direction.UP, kind.name.lower()), (topics.Direction.DOWN, node)):
        for verb in topics.verbs(kind, direction):
            rule = topics.VERB_RULES[verb]
            topic = f"{site}/{kind}/{{id}}/{direction}/{verb}"
            rows.append(TopicRow(topic, publisher, payloads[verb.name], rule.retain, rule.qos))
    return rows


def device_topics() -> str:
    """The topics between a device and its gateway."""
    return _topic_table(_member_topics(topics.MemberKind.DEVICE, node="gateway"))


def gateway_topics() -> str:
    """The topics between a gateway and its parent."""
    return _topic_table(_member_topics(topics.MemberKind.GATEWAY, node="parent"))


def operator_topics() -> str:
    """The topics between an operator and the coordinator, including the JSON feed."""
    rows = _member_topics(topics.MemberKind.OPERATOR, node="coordinator", site=topics.CLOUD_SITE)
    payloads = _enum_docs(topics, "JsonTopic")
    for what in topics.JsonTopic:
        topic = f"{topics.CLOUD_SITE}/json/{{task}}/{what}"
        rows.append(TopicRow(topic, "coordinator", payloads[what.name], retained=what is topics.JsonTopic.STATUS))
    return _topic_table(rows)


def broadcast_topics() -> str:
    """The topics on which a node publishes to its whole site."""
    any_node = "coordinator, gateway"
    payloads = _enum_docs(topics, "Broadcast")
    rows = []
    for what in topics.Broadcast:
        site = "{site}"
        if what in (topics.Broadcast.STATUS, topics.Broadcast.DECISIONS):
            site = topics.CLOUD_SITE
            publisher = "coordinator"
        elif what in topics.UPSTREAM_BROADCASTS:
            # A gateway reads these from its parent, which may be either kind of node.
            publisher = any_node
        else:
            publisher = "gateway"
        rows.append(TopicRow(f"{site}/b/{what}", publisher, payloads[what.name], retained=True))
    chunk = "One chunk of a content-addressed object."
    rows.append(TopicRow("{site}/b/blob/{hash}/{index}", any_node, chunk, retained=True))
    return _topic_table(rows)


def kind_table() -> str:
    """Every kind of signed message, who may sign it, and its size limit."""
    return table(
        ("Code", "Kind", "Signed by", "Maximum body size (bytes)"),
        [
            (
                str(kind.value),
                kind.name.lower(),
                ", ".join(sorted(role.name.lower() for role in roles)),
                str(MAX_BODY_BYTES_BY_KIND[kind]),
            )
            for kind, roles in ALLOWED_SENDERS.items()
        ],
    )


def _number(value: float) -> str:
    """Format a bound. A large one that is a power of two, or one less, is shown as such."""
    if value >= 2**16 and value == int(value):
        for offset, suffix in ((0, ""), (1, "-1")):
            if (power := int(value) + offset).bit_count() == 1:
                return f"2^{power.bit_length() - 1}{suffix}"
    return f"-({_number(-value)})" if value <= -(2**16) else f"{value:.10g}"


def _range(low: float, high: float) -> str:
    return _number(low) if low == high else f"{_number(low)}…{_number(high)}"


def _hint(hint: object) -> str:
    if typing.get_origin(hint) is typing.Annotated:
        inner, *bounds = typing.get_args(hint)
        if inner is int and [(b.low, b.high) for b in bounds] == [(0, 2**63 - 1)]:
            return "uint"
        limits = (("length " if type(b).__name__ == "Length" else "") + _range(b.low, b.high) for b in bounds)
        return f"{_hint(inner)} ({', '.join(limits)})"
    if typing.get_origin(hint) in (tuple, dict):
        inside = ", ".join(_hint(a) for a in typing.get_args(hint) if a is not Ellipsis)
        return f"{'array' if typing.get_origin(hint) is tuple else 'map'} of {inside}"
    if typing.get_origin(hint) is typing.Literal:
        return " or ".join(f"`{value}`" for value in typing.get_args(hint))
    if typing.get_args(hint):
        return " or ".join("nil" if a is type(None) else _hint(a) for a in typing.get_args(hint))
    if isinstance(hint, type) and issubclass(hint, str) and hint is not str:
        return "one of " + ", ".join(f"`{m.value}`" for m in hint) if hint is not RejectReason else "a reject reason"  # type: ignore[attr-defined]
    return getattr(hint, "__name__", str(hint)).replace("Any", "anything")


def _own_dataclasses(module: types.ModuleType) -> list[type]:
    found = [each for each in vars(module).values() if isinstance(each, type) and dataclasses.is_dataclass(each)]
    # A class that other messages extend is not a message itself.
    return [
        each
        for each in found
        if each.__module__ == module.__name__ and not any(".wire." in sub.__module__ for sub in each.__subclasses__())
    ]


def message_tables() -> str:
    """Every body, field by field."""
    purposes = (sys.modules[each.__module__] for each in typing.get_args(messages.Purpose))
    parts = []
    for cls in (
        each
        for module in dict.fromkeys(
            (messages, devices, sites, decisions, results, masking, privacy, analytics, trust, telemetry, *purposes)
        )
        for each in _own_dataclasses(module)
    ):
        hints = typing.get_type_hints(cls, include_extras=True)
        rows = [
            (
                f"`{f.name}`",
                _hint(hints[f.name]),
                "yes" if f.default is dataclasses.MISSING and f.default_factory is dataclasses.MISSING else "",
            )
            for f in dataclasses.fields(cls)
        ]
        doc = (inspect.getdoc(cls) or "").split("\n\n")[0].replace("\n", " ")
        parts.append(f"#### {cls.__name__}\n\n{doc}\n\n" + table(("Field", "Type", "Required"), rows))
    return "\n\n".join(parts)


def reason_table() -> str:
    """Every reason to reject."""
    notes = _enum_docs(errors, "RejectReason")
    return table(("Reason", "Meaning"), [(f"`{reason}`", notes[reason.name]) for reason in RejectReason])


def metric_tables() -> str:
    """Every metric, by topic and by the services that export it."""
    rows: dict[str, list[tuple[str, ...]]] = {}
    for metric in CATALOG.values():
        services = "all services" if len(metric.roles) == len(DEFAULT_PORTS) else " and ".join(sorted(metric.roles))
        labels = "{" + ",".join(metric.labels) + "}" if metric.labels else ""
        row = (f"`{metric.name}{labels}`", str(metric.kind), metric.help)
        rows.setdefault(f"## {metric.topic} ({services})", []).append(row)
    return "\n\n".join(f"{title}\n\n" + table(("Metric", "Type", "Description"), own) for title, own in rows.items())


def failure_table() -> str:
    """Every failure mode with its reasons."""
    notes = _enum_docs(failures, "Failure")
    sources: dict[str, Mapping[typing.Any, failures.Failure]] = {
        "rejected": failures.MODE_BY_REJECT_REASON,
        "declined": failures.MODE_BY_DECLINE_REASON,
        "outcome": failures.MODE_BY_OUTCOME,
        "aborted": failures.MODE_BY_ABORT_CAUSE,
    }
    rows = []
    for mode in failures.Failure:
        said = [
            f"{source}: " + ", ".join(f"`{reason}`" for reason in reasons)
            for source, known in sources.items()
            if (reasons := [str(reason) for reason, each in known.items() if each is mode])
        ]
        rows.append((f"`{mode}`", notes[mode.name], "; ".join(said)))
    return table(("Failure mode", "Meaning", "Reasons"), rows)


def round_diagram() -> str:
    """The states of a round at a gateway."""
    return f"```mermaid\n{RoundMachine.diagram()}\n```"


def _attribute_docs(cls: type) -> dict[str, str]:
    """The ``Attributes:`` of a dataclass and of those that it extends; a shared line counts for each name in it."""
    found: dict[str, str] = {}
    for each in reversed(cls.__mro__):
        _, _, block = (inspect.cleandoc(each.__dict__.get("__doc__") or "")).partition("Attributes:\n")
        for entry in re.split(r"\n(?=    \S)", block.split("\n\n")[0].strip("\n")):
            names, _, text = entry.strip().partition(": ")
            for name in names.split(","):
                found[name.strip()] = " ".join(text.split())
    return found


SHARED_TABLES: dict[object, str] = {
    Endpoint: "broker",
    DeviceEndpoint: "broker",
    DataConfig: "data",
    MonitoringConfig: "monitoring",
}
"""Tables that several files have, with the heading under which their settings are."""


def _setting_type(hint: object) -> str:
    """The type of a setting. TOML has no null, and the page says once which ranges are lengths."""
    return _hint(hint).removesuffix(" or nil").replace("(length ", "(").replace("|", "or")


def _settings(cls: type, prefix: str = "") -> list[tuple[str, ...]]:
    hints = typing.get_type_hints(cls, include_extras=True)
    notes = _attribute_docs(cls)
    rows: list[tuple[str, ...]] = []
    for field in dataclasses.fields(cls):
        if "internal" in field.metadata:
            continue
        hint = hints[field.name]
        inner = next((a for a in (hint, *typing.get_args(hint)) if dataclasses.is_dataclass(a)), None)
        if typing.get_origin(hint) is dict and isinstance(inner, type):
            keys = ", ".join(f"`{each.name}`" for each in dataclasses.fields(inner))
            rows.append((f"`{prefix}{field.name}.NAME`", "table", "", f"{notes[field.name]} Its keys are {keys}."))
        elif inner in SHARED_TABLES:
            name = SHARED_TABLES[inner]
            rows.append((f"`{prefix}{field.name}`", "table", "", f"See [{name}](#{name})."))
        elif tag_of(inner):
            rows += _tagged_settings([each for each in typing.get_args(hint) if tag_of(each)], f"{prefix}{field.name}.")
        elif isinstance(inner, type):
            rows += _settings(inner, f"{prefix}{field.name}.")
        if isinstance(inner, type):
            continue
        default = "required" if field.default is dataclasses.MISSING else _shown(field.default)
        if field.default_factory is not dataclasses.MISSING:
            default = _shown(field.default_factory())
        note = notes.get(field.name, "")
        rows.append((f"`{prefix}{field.name}`", _setting_type(hint), default, note[:1].upper() + note[1:]))
    return rows


def _tagged_settings(kinds: list[type], prefix: str) -> list[tuple[str, ...]]:
    """The settings of a table that has several kinds: its tag, those of all kinds, then those of a single kind."""
    by_tag = {tag: _settings(kind, prefix) for kind in kinds if (tag := tag_of(kind))}
    (name, _), first = next(iter(by_tag.items()))
    key, _, *described = next(row for row in first if row[0] == f"`{prefix}{name}`")
    common = [row for row in first if all(row in rows for rows in by_tag.values())]
    own = [
        (*row[:-1], f"Only with `{value}`. {row[-1]}")
        for (_, value), rows in by_tag.items()
        for row in rows
        if row not in common and row[0] != key
    ]
    return [(key, "one of " + ", ".join(f"`{value}`" for _, value in by_tag), *described), *common, *own]


def _shown(value: object) -> str:
    """A default in TOML syntax, which equals JSON's for scalars, arrays and empty tables. TOML has no null."""
    return "none" if value is None else f"`{json.dumps(value)}`"


def _settings_table(cls: type) -> Callable[[], str]:
    return lambda: table(("Setting", "Type", "Default", "Description"), _settings(cls))


def service_help() -> str:
    """The ``--help`` of each command of the services that use argparse."""
    sections = ["## Options of fleetfed join", _options(join_parser()), *_epilog(join_parser())]
    for parser in (device_parser(), gateway_parser()):
        sections += [f"## {parser.prog}", *_epilog(parser)]
        (commands,) = (each.choices for each in parser._actions if isinstance(each.choices, dict))
        for command in commands.values():
            sections += [f"### {command.prog}", _options(command)]
            sections += _epilog(command)
    return "\n\n".join(sections)


def _options(parser: argparse.ArgumentParser) -> str:
    # argparse's own layout differs between versions of Python.
    options = [each for each in parser._actions if each.dest != "help"]
    rows = [f"| `{', '.join(each.option_strings) or each.dest}` | {_help(each)} |" for each in options]
    return "\n".join(["| Option | Description |", "|---|---|", *rows]) if rows else "It has no options."


def _epilog(parser: argparse.ArgumentParser) -> list[str]:
    return [f"```text\n{parser.epilog.strip()}\n```"] if parser.epilog else []


def _help(option: argparse.Action) -> str:
    return ((option.help or "") % vars(option)).replace("|", "\\|")


def recipe_table() -> str:
    """The default training of each start and task."""
    rows = {
        "Random weights or a new head": recipe.UNTRAINED,
        "Random weights, imported": recipe.UNTRAINED_IMPORTS[Start.RANDOM],
        "A new head, imported": recipe.UNTRAINED_IMPORTS[Start.NEW_HEAD],
        **{f"Trained {kind}": row for kind, row in recipe.TRAINED.items()},
        "Trained classifier with `--rehearse`": recipe.with_examples(recipe.TRAINED[recipe.Kind.SINGLE_LABEL]),
    }
    head = ("Model", *(column.replace("_", " ").capitalize() for column in recipe.UNTRAINED.describe()))
    return table(head, [(model, *row.describe().values()) for model, row in rows.items()])


PARTS: dict[str, Callable[[], str]] = {
    "settings-endpoint": _settings_table(Endpoint),
    "settings-data": _settings_table(DataConfig),
    "settings-monitoring": _settings_table(MonitoringConfig),
    "settings-device": _settings_table(DeviceConfig),
    "settings-gateway": _settings_table(GatewayConfig),
    "settings-coordinator": _settings_table(CoordinatorConfig),
    "settings-broker": _settings_table(BrokerConfig),
    "settings-broker-service": _settings_table(BrokerServiceConfig),
    "settings-operator": _settings_table(OperatorConfig),
    "settings-enroll": _settings_table(EnrollConfig),
    "topics-devices": device_topics,
    "topics-gateways": gateway_topics,
    "topics-broadcasts": broadcast_topics,
    "topics-operators": operator_topics,
    "kinds": kind_table,
    "messages": message_tables,
    "reasons": reason_table,
    "metrics": metric_tables,
    "failures": failure_table,
    "round-states": round_diagram,
    "services": service_help,
    "recipes": recipe_table,
}


def render(text: str) -> str:
    """``text`` with every generated part regenerated."""
    return _PART.sub(lambda m: f"{m[1]}{PARTS[m['name']]()}\n{m[3]}", text)


def asyncapi_text() -> str:
    """The AsyncAPI document of the JSON topics."""
    return json.dumps(runpy.run_path(str(DOCS / "asyncapi.py"))["document"](_attribute_docs), indent=1) + "\n"


def collection_alerts_text() -> str:
    """The collection's copy of the rules. `ansible-galaxy` would install a link as a link, which then leads nowhere."""
    return f"# Generated from deploy/monitoring/alerts.yml by `make generated`. Do not edit.\n{ALERTS.read_text()}"


def main() -> int:
    """Write the parts, or with ``--check`` report which are stale."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="change nothing; exit 1 if a part is stale")
    check = parser.parse_args().check
    stale = []
    whole_files = {ASYNCAPI: asyncapi_text, COLLECTION_ALERTS: collection_alerts_text}
    for path in (*sorted(DOCS.rglob("*.md")), *whole_files):
        text = path.read_text()
        fresh = whole_files[path]() if path in whole_files else render(text)
        if fresh != text:
            stale.append(path.name)
            if not check:
                path.write_text(fresh)
    if stale:
        print(("stale, run `python docs/generate.py`: " if check else "written: ") + ", ".join(stale))
    return 1 if check and stale else 0


if __name__ == "__main__":
    sys.exit(main())

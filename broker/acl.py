"""Access control lists in the format of Mosquitto's ``acl_file``, with Mosquitto's semantics.

::

    topic read $SYS/broker/#             before any user line: for clients without a user name
    user g-north                         the lines below are this user's
    topic readwrite ff1/demo/north/b/#   read, write, readwrite (the default) or deny
    pattern write ff1/demo/+/d/%u/up/+   for every user; %u is the user name, %c the client id

The order in the file does not matter. A user's own lines are checked before the patterns, and within each group
``deny`` lines are checked first. The first matching line that denies or grants the requested access decides. Access
that no line grants is rejected. A subscription itself is always granted; messages that the client may not read are left
out at delivery.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntFlag
from pathlib import Path
from typing import Final

from fleetfed.broker.topic_filter import topic_matches
from fleetfed.shared.errors import ConfigError


class Access(IntFlag):
    """The access that a line grants; ``DENY`` takes access away."""

    DENY = 0
    READ = 1
    WRITE = 2
    READWRITE = 3


_ACCESS_BY_KEYWORD: Final[dict[str, Access]] = {
    "read": Access.READ,
    "write": Access.WRITE,
    "readwrite": Access.READWRITE,
    "deny": Access.DENY,
}


@dataclass(frozen=True, slots=True)
class AclRule:
    """One line: an access and the topic filter that it applies to."""

    access: Access
    topic_filter: str


@dataclass(frozen=True, slots=True)
class Acl:
    """Parsed rules.

    Attributes:
        users: a user's own rules, denials first; the key ``None`` is for clients without a user name.
        patterns: rules for everyone, denials first.
    """

    users: Mapping[str | None, tuple[AclRule, ...]] = field(default_factory=dict)
    patterns: tuple[AclRule, ...] = ()

    def allows(self, access: Access, topic: str, *, username: str | None, client_id: str) -> bool:
        """Decide whether a client may read (be delivered) or write (publish) ``topic``."""
        if access is Access.WRITE and topic.startswith("$SYS"):
            return False
        for rule in self.users.get(username, ()):
            if topic_matches(rule.topic_filter, topic):
                if rule.access is Access.DENY:
                    return False
                if rule.access & access:
                    return True
        # A wildcard in a user name or client id would make the expanded patterns match other clients' topics.
        if any(mark in name for name in (username or "", client_id) for mark in "+#"):
            return False
        for rule in self.patterns:
            if "%u" in rule.topic_filter and username is None:
                continue
            expanded = _expand(rule.topic_filter, username or "", client_id)
            if topic_matches(expanded, topic):
                if rule.access is Access.DENY:
                    return False
                if rule.access & access:
                    return True
        return False


def _expand(pattern: str, username: str, client_id: str) -> str:
    if "%" not in pattern:
        return pattern
    # A single pass keeps a client called "%u" from being expanded again.
    pieces = pattern.replace("%c", "\0c").replace("%u", "\0u").split("\0")
    return pieces[0] + "".join((client_id if piece[0] == "c" else username) + piece[1:] for piece in pieces[1:])


def parse_acl(text: str, name: str = "acl") -> Acl:
    """Parse an ACL file's text.

    Args:
        text: the file's content.
        name: the file's name in error messages.

    Raises:
        ConfigError: a line is invalid. The message includes the line number.
    """
    users: dict[str | None, list[AclRule]] = {}
    patterns: list[AclRule] = []
    user: str | None = None
    for number, raw in enumerate(text.splitlines(), start=1):
        line = raw.strip()
        if not line or line.startswith("#"):
            continue
        keyword, _, value = line.partition(" ")
        value = value.strip()
        if not value:
            raise ConfigError(f"{name}:{number}: {keyword!r} needs a value")
        match keyword:
            case "user":
                user = value
            case "topic":
                users.setdefault(user, []).append(_parse_rule(value, f"{name}:{number}"))
            case "pattern":
                patterns.append(_parse_rule(value, f"{name}:{number}"))
            case _:
                raise ConfigError(f"{name}:{number}: unknown keyword {keyword!r}; expected user, topic or pattern")
    return Acl({key: _denials_first(rules) for key, rules in users.items()}, _denials_first(patterns))


def _parse_rule(text: str, location: str) -> AclRule:
    word, _, topic_filter = text.partition(" ")
    topic_filter = topic_filter.strip()
    if not topic_filter:
        return AclRule(Access.READWRITE, word)
    if word not in _ACCESS_BY_KEYWORD:
        raise ConfigError(f"{location}: unknown access type {word!r}; valid types are {', '.join(_ACCESS_BY_KEYWORD)}")
    return AclRule(_ACCESS_BY_KEYWORD[word], topic_filter)


def _denials_first(rules: Iterable[AclRule]) -> tuple[AclRule, ...]:
    return tuple(sorted(rules, key=lambda rule: rule.access is not Access.DENY))


def load_acl(path: Path) -> Acl:
    """Read an ACL file.

    Raises:
        ConfigError: the file cannot be read or a line is not understood.
    """
    try:
        text = path.read_text("utf-8-sig")
    except OSError as error:
        raise ConfigError(f"cannot read the ACL file {path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"the ACL file {path} is not UTF-8 text") from error
    return parse_acl(text, str(path))

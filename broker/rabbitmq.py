"""Render a fleet's access list as RabbitMQ definitions: users without passwords, and their permissions.

RabbitMQ's MQTT plugin publishes every topic through one exchange, ``amq.topic``, with ``/`` as ``.``, and keeps a
session in a queue that is named for the client id. Permissions are regular expressions in two layers: on the names of
exchanges and queues, and on topics. The resource layer lets a client use only its own session's queue, which ties the
client id to the certificate's name. The topic layer is the access list. A forbidden operation ends the connection.

The layers are written to two files. From a single file, RabbitMQ would load the resource layer first and might admit
clients before it has the topic layer. A user without topic permissions may use every topic. Therefore the first file
has the topic layer, and a user can do nothing until the second file adds the resource layer.

A user must exist before it connects, so every member must be listed: RabbitMQ cannot admit "any valid certificate".
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, Final

from fleetfed.broker.acl import Access, AclRule
from fleetfed.broker.inventory import Inventory
from fleetfed.broker.permissions import permissions
from fleetfed.shared.errors import ConfigError

MQTT_EXCHANGE: Final = "amq.topic"
DEFINITIONS_DIRECTORY: Final = "definitions"


def render_definitions(inventory: Inventory, *, vhost: str = "/") -> dict[str, str]:
    """Return the contents of the files for ``load_definitions``, by file name. RabbitMQ loads them in name order.

    Raises:
        ConfigError: the topic prefix contains a dot.
    """
    if "." in inventory.topic_prefix:
        raise ConfigError(
            f"topic_prefix {inventory.topic_prefix!r} must not contain a dot, which RabbitMQ uses as a separator"
        )
    users = []
    grants = []
    topics = []
    for name, rules in sorted(permissions(inventory).items()):
        queue = rf"mqtt-subscription-{re.escape(inventory.client_id_prefix + name)}qos[01]"
        queue_or_exchange = rf"^({queue}|{re.escape(MQTT_EXCHANGE)})$"
        users.append({"name": name, "password_hash": "", "hashing_algorithm": "rabbit_password_hashing_sha256"})
        users[-1]["tags"] = ""
        grants.append(
            {
                "user": name,
                "vhost": vhost,
                "configure": f"^{queue}$",
                "write": queue_or_exchange,
                "read": queue_or_exchange,
            }
        )
        topics.append(
            {
                "user": name,
                "vhost": vhost,
                "exchange": MQTT_EXCHANGE,
                "write": _expression(rules, Access.WRITE),
                "read": _expression(rules, Access.READ),
            }
        )
    first_file: dict[str, Any] = {"users": users, "vhosts": [{"name": vhost}], "topic_permissions": topics}
    files = {"1-topics.json": first_file, "2-access.json": {"permissions": grants}}
    return {name: json.dumps(tables, indent=1) + "\n" for name, tables in files.items()}


def _expression(rules: Iterable[AclRule], access: Access) -> str:
    """Return one regular expression that matches everything that ``rules`` grant."""
    granted = [rule.topic_filter for rule in rules if rule.access & access and not rule.topic_filter.startswith("$SYS")]
    # An empty expression would match everything.
    return f"^({'|'.join(_translate(topic_filter) for topic_filter in dict.fromkeys(granted))})$" if granted else "^$"


def _translate(topic_filter: str) -> str:
    levels = topic_filter.split("/")
    wildcard = levels.pop() if levels[-1] == "#" else None
    # RabbitMQ matches this against the subscription's filter. So `+` may match its wildcard `*`, but never `#`.
    text = r"\.".join("[^.#]+" if level == "+" else re.escape(level) for level in levels)
    return text if wildcard is None else rf"{text}(\..+)?"

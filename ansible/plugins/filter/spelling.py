"""The filter that finds misspelled variables. Ansible ignores them, so a default would silently apply.

Inventories are shared with other playbooks, so an unknown name is an error only if it is a likely slip for one of ours.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

_ROLES = Path(__file__).parents[2] / "roles"
_PLAYBOOK_VARIABLES = (
    "decommission",
    "decommission_backed_up",
    "decommission_with_members",
    "fleetfed_allowed_variables",
    "fleetfed_fleet",
    "fleetfed_policy",
    "replace_coordinator",
    "replace_device",
    "replace_device_spent",
    "replace_gateway",
    "replace_hub",
    "revoke",
    "upgrade_device_batches",
    "upgrade_gateway_batches",
    "upgrade_max_fail_percentage",
)
_BROKER_PREFIX = "fleetfed_broker"
"""It is followed by the name of a setting, which `fleetfed join` checks."""
_OTHER_WORDS = {
    "site": {"side", "size", "suite", "lite"},
    "data": {"date", "sata"},
    "unit": {"init", "uint"},
    "port": {"part", "post", "sort"},
    "hub": {"hud", "hue", "pub", "sub"},
    "model": {"mode", "modem"},
    "readers": {"headers", "leaders"},
    "common": {"command", "comment"},
}
"""Words that are close to one of ours, and mean something else."""
_MIN_LETTERS_FOR_ONE_SLIP = 3
_MIN_LETTERS_FOR_TWO_SLIPS = 8


def known_variables() -> set[str]:
    """Return the names of the roles' options and of the playbooks' arguments."""
    names = set(_PLAYBOOK_VARIABLES)
    for path in _ROLES.glob("*/meta/argument_specs.yml"):
        names.update(yaml.safe_load(path.read_text())["argument_specs"]["main"]["options"])
    return names


def misspelled_variables(hosts: Sequence[str], hostvars: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a suggestion for each misspelled variable of these hosts, except their ``fleetfed_allowed_variables``."""
    first_hosts: dict[str, str] = {}
    for host in hosts:
        variables = hostvars[host]
        for name in set(variables).difference(variables.get("fleetfed_allowed_variables", ())):
            first_hosts.setdefault(name, host)
    known = known_variables()
    suggestions = []
    for name, host in sorted(first_hosts.items()):
        if meant := suggestion(name, known):
            suggestions.append(f"{host} has the unknown variable {name}. Did you mean {meant}?")
    return suggestions


def suggestion(name: str, known: Collection[str]) -> str:
    """Return the variable that ``name`` misspells; empty if it is one of ours, or unlike all of them."""
    if name in known or name.startswith(f"{_BROKER_PREFIX}_"):
        return ""
    words = re.split("[-_.]+", name.lower())
    candidates = list(known)
    if len(words) > 2:
        candidates.append("_".join([_BROKER_PREFIX, *words[2:]]))
    near = [ours for ours in candidates if _is_near(words, ours.split("_"))]
    return min(near, key=lambda ours: (_edit_distance(name, ours), ours), default="")


def _is_near(words: Sequence[str], our_words: Sequence[str]) -> bool:
    if "".join(words) == "".join(our_words):
        return True
    return len(words) == len(our_words) and all(map(_is_slip_for, words, our_words))


def _is_slip_for(word: str, ours: str) -> bool:
    if len(ours) < _MIN_LETTERS_FOR_ONE_SLIP:
        # Nearly every neighbor of `id` is an abbreviation, such as `ip` and `uid`.
        return set(word) == set(ours)
    if word in _OTHER_WORDS.get(ours, ()):
        return False
    return _edit_distance(word, ours) <= (2 if len(ours) >= _MIN_LETTERS_FOR_TWO_SLIPS else 1)


def _edit_distance(first: str, second: str) -> int:
    """Return the optimal string alignment distance: insertions, deletions, substitutions and swaps of neighbors."""
    distances = [[row + column for column in range(len(second) + 1)] for row in range(len(first) + 1)]
    for row, letter in enumerate(first, 1):
        for column, other in enumerate(second, 1):
            options = [
                distances[row - 1][column] + 1,
                distances[row][column - 1] + 1,
                distances[row - 1][column - 1] + (letter != other),
            ]
            if row > 1 and column > 1 and (first[row - 2], letter) == (other, second[column - 2]):
                options.append(distances[row - 2][column - 2] + 1)
            distances[row][column] = min(options)
    return distances[-1][-1]


class FilterModule:
    """Ansible's entry point."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by name."""
        return {"misspelled_variables": misspelled_variables}

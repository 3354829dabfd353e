"""Covers what of the Ansible collection needs no host: argument specs, the example, the filters."""

from __future__ import annotations

import importlib.util
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from fleetfed.shared.version import VERSION

COLLECTION = Path(__file__).parents[2] / "ansible"
ROLES = tuple(sorted(path.name for path in (COLLECTION / "roles").iterdir()))

_spec = importlib.util.spec_from_file_location("filters", COLLECTION / "plugins" / "filter" / "settings.py")
assert _spec is not None
assert _spec.loader is not None
filters = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(filters)


def _load(path: Path) -> Any:
    return yaml.safe_load(path.read_text())


def _options(role: str) -> dict[str, dict[str, Any]]:
    specs = _load(COLLECTION / "roles" / role / "meta" / "argument_specs.yml")["argument_specs"]
    options: dict[str, dict[str, Any]] = specs["main"]["options"]
    return options


@pytest.mark.parametrize("role", ROLES)
def test_argument_spec_describes_exactly_the_role_defaults(role: str) -> None:
    defaults = _load(COLLECTION / "roles" / role / "defaults" / "main.yml")
    optional = {name: option for name, option in _options(role).items() if not option.get("required")}
    assert optional.keys() == defaults.keys()
    for name, value in defaults.items():
        if value and "{{" not in str(value):
            assert optional[name]["default"] == value


@pytest.mark.long_cases
@pytest.mark.parametrize("role", ROLES)
def test_every_option_is_used_by_a_role_or_playbook(role: str) -> None:
    texts = [
        path.read_text()
        for path in [*(COLLECTION / "roles").rglob("*"), *(COLLECTION / "playbooks").iterdir()]
        if path.is_file() and path.name not in ("argument_specs.yml",)
    ]
    for name in _options(role):
        # Once in the defaults, unless it is required; once where it is used.
        uses = sum(len(re.findall(rf"\b{name}\b", text)) for text in texts)
        assert uses > ("required" not in _options(role)[name]), name


def test_the_example_keeps_the_default_policy_and_gives_the_coordinator_its_own_host() -> None:
    inventory = COLLECTION / "inventories" / "example"
    groups = _load(inventory / "hosts.yml")
    (host,) = groups["coordinators"]["hosts"]
    assert {name for name, group in groups.items() if host in group["hosts"]} == {"coordinators"}
    assert "fleetfed_policy" not in _load(inventory / "group_vars" / "all.yml")


def test_the_collection_has_the_packages_version() -> None:
    assert _load(COLLECTION / "galaxy.yml")["version"] == VERSION


def test_no_task_uses_the_keyword_environment_which_reaches_the_command_line() -> None:
    files = [*(COLLECTION / "roles").rglob("*.yml"), *(COLLECTION / "playbooks").iterdir()]
    assert [path for path in files if re.search(r"^[ -]*environment:", path.read_text(), re.MULTILINE)] == []


@pytest.mark.parametrize("variables", [{}, {"proxy": "a 'b' \"c\" $d `e` \\n\nü", "port": 3128}])
def test_a_command_gets_its_environment_and_the_rest_of_its_input(variables: dict[str, Any]) -> None:
    script = _load(COLLECTION / "roles/common/vars/main.yml")["common_read_environment"]
    command = ["sh", "-c", f'{script}; printf %s "$proxy$port"; cat']
    stdin = f"{filters.to_exports(variables)}\ninvitation"
    done = subprocess.run(command, input=stdin, capture_output=True, encoding="utf-8", check=True)
    assert done.stdout == "".join(map(str, variables.values())) + "invitation"


def test_an_invalid_name_in_the_environment_is_rejected() -> None:
    with pytest.raises(ValueError, match="common_environment"):
        filters.to_exports({"a; b": ""})


def test_to_assignments_converts_a_policy_to_key_value_arguments() -> None:
    policy = {"modes": ["plain"], "same_work": False, "privacy": {"max_epsilon": 8}}
    assert filters.to_assignments(policy) == ['modes=["plain"]', "same_work=false", "privacy.max_epsilon=8"]


def test_split_passwords_moves_nested_passwords_to_files_and_omits_none() -> None:
    table = {"upstream": {"broker": {"proxy_password": 1234, "password": None, "port": 443}}}
    path = "/etc/upstream.broker.proxy_password"
    settings = {"upstream": {"broker": {"proxy_password_file": path, "port": 443}}}
    assert filters.split_passwords(table, "/etc/") == (settings, {path: "1234\n"})


@pytest.mark.parametrize(
    "table", [{"proxy": "http://fleet:hunter2@proxy:3128"}, {"password": "hunter2", "password_file": "/run/token"}]
)
def test_a_password_in_the_wrong_place_is_rejected_and_not_shown(table: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="password") as caught:
        filters.split_passwords(table, "")
    assert "hunter2" not in str(caught.value)

"""Covers what of the Ansible collection needs no host: argument specs, units, secrets, the settings filter."""

from __future__ import annotations

import importlib.util
import math
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.version import VERSION

COLLECTION = Path(__file__).parents[2] / "ansible"
ROLES = tuple(sorted(path.name for path in (COLLECTION / "roles").iterdir()))
SECRET = re.compile(r"token|password|pki_packed")

_spec = importlib.util.spec_from_file_location("fleetfed_toml", COLLECTION / "plugins" / "filter" / "toml.py")
assert _spec is not None
assert _spec.loader is not None
_toml = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(_toml)


def _load(path: Path) -> Any:
    return yaml.safe_load(path.read_text())


def _options(role: str) -> dict[str, dict[str, Any]]:
    specs = _load(COLLECTION / "roles" / role / "meta" / "argument_specs.yml")["argument_specs"]
    options: dict[str, dict[str, Any]] = specs["main"]["options"]
    return options


def _tasks(items: Any) -> Iterator[dict[str, Any]]:
    for task in items:
        yield task
        for inner in ("block", "rescue", "always"):
            yield from _tasks(task.get(inner, ()))


def _files(pattern: str) -> list[Path]:
    return sorted((COLLECTION / "roles").glob(pattern))


# --- Argument specs ---------------------------------------------------------------------------------------------------


def test_collection_contains_all_required_roles() -> None:
    assert {"common", "pki", "broker", "gateway", "device", "coordinator", "monitoring"} <= set(ROLES)


@pytest.mark.parametrize("role", ROLES)
def test_argument_spec_defaults_match_the_role_defaults(role: str) -> None:
    specified = {name: option["default"] for name, option in _options(role).items() if "default" in option}
    assert specified == _load(COLLECTION / "roles" / role / "defaults" / "main.yml")


@pytest.mark.parametrize("role", ROLES)
def test_an_option_without_a_default_is_required(role: str) -> None:
    for name, option in _options(role).items():
        assert option.get("required", False) is ("default" not in option), name


@pytest.mark.parametrize("role", ROLES)
def test_every_option_has_the_role_prefix_a_description_and_a_matching_type(role: str) -> None:
    kinds = {"str": str, "path": str, "int": int, "bool": bool, "list": list, "dict": dict}
    for name, option in _options(role).items():
        assert name.startswith(("enroller_" if role == "enroller" else f"{role}_",)), name
        assert option["description"], name
        default = option.get("default", "")
        # What Jinja makes has its type only when it is run.
        assert isinstance(default, kinds[option["type"]]) or "{{" in str(default) or "default" not in option, name
        assert ("elements" in option) is (option["type"] == "list"), name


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
        assert uses > ("default" in _options(role)[name]), name


# --- Safety -----------------------------------------------------------------------------------------------------------


def test_every_systemd_unit_template_has_the_sandboxing_directives() -> None:
    wanted = {
        "NoNewPrivileges=yes",
        "CapabilityBoundingSet=",
        "ProtectSystem=strict",
        "ProtectHome=yes",
        "PrivateTmp=yes",
        "PrivateUsers=yes",
        "PrivateDevices=yes",
        "ProtectKernelTunables=yes",
        "ProtectProc=invisible",
        "RestrictNamespaces=yes",
        "RestrictSUIDSGID=yes",
        "SystemCallFilter=@system-service",
    }
    units = [path for path in _files("*/templates/*service.j2") if path.name != "reload.service.j2"]
    assert len(units) == 2
    for path in units:
        text = path.read_text()
        assert wanted <= set(text.splitlines()), path
        assert re.search(r"^StateDirectoryMode=.*\b0700\b", text, re.MULTILINE)
        assert "User=" in text
        assert "MemoryMax=" in text
        assert "User=root" not in text


def test_every_timer_starts_a_oneshot_unit_with_a_timeout_and_no_restart() -> None:
    timers = _files("*/templates/*.timer.j2")
    assert timers
    for path in timers:
        name = f"fleetfed-{path.parents[1].name}-{path.name.partition('.')[0]}"
        tasks = [task for each in _files(f"{path.parents[1].name}/tasks/*.yml") for task in _tasks(_load(each))]
        (unit,) = [
            service
            for task in tasks
            if (service := task.get("vars", {}).get("common_service")) and service["name"] == name
        ]
        # A run that is repeated at once is never seen to have failed, and one without an end blocks the next.
        assert (unit["type"], unit["restart"], unit["install"]) == ("oneshot", "no", False)
        assert any(line.startswith("TimeoutStartSec=") for line in unit["service"])
        assert "Persistent=true" in path.read_text().splitlines()


def test_tasks_that_handle_secrets_set_no_log() -> None:
    seen = 0
    for path in [*_files("*/tasks/*.yml"), *sorted((COLLECTION / "playbooks").glob("*.yml"))]:
        items = _load(path)
        plays = [task for play in items if "hosts" in play for task in play.get("tasks", ())]
        for task in _tasks(plays or [each for each in items if "hosts" not in each]):
            module: Mapping[str, Any] = {k: v for k, v in task.items() if k.startswith("ansible.builtin.")}
            said = str({k: v for k, v in module.items() if k.rpartition(".")[2] in ("copy", "command", "shell")})
            makes = "'token', 'create'" in said or "pki_packed.stdout" in said or "tar -C" in said
            writes = "content" in said and SECRET.search(said.split("'dest'")[0])
            if makes or writes:
                seen += 1
                assert task.get("no_log") is True, f"{path}: {task['name']}"
    assert seen >= 6


def test_example_inventory_contains_no_secrets() -> None:
    inventory = COLLECTION / "inventories" / "example"
    assert not (inventory / "group_vars" / "all" / "vault.yml").exists()
    for path in inventory.rglob("*.yml"):
        assert not re.search(r"(password|token):(?! *\"\{\{ vault_)", path.read_text()), path


def test_the_example_keeps_the_default_policy_and_gives_the_coordinator_its_own_host() -> None:
    inventory = COLLECTION / "inventories" / "example"
    groups = _load(inventory / "hosts.yml")["all"]["children"]
    (host,) = groups["coordinators"]["hosts"]
    assert {name for name, group in groups.items() if host in group["hosts"]} == {"coordinators", "monitoring"}
    assert "fleetfed_policy" not in _load(inventory / "group_vars" / "all" / "fleet.yml")


def test_the_collection_has_the_packages_version() -> None:
    assert _load(COLLECTION / "galaxy.yml")["version"] == VERSION


# --- Settings ---------------------------------------------------------------------------------------------------------

_texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=12)
_scalars = st.one_of(_texts, st.booleans(), st.integers(-(2**63), 2**63 - 1), st.floats(allow_nan=False))
_values = st.recursive(
    _scalars,
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(_texts, inner, max_size=3)),
    max_leaves=8,
)


@given(st.dictionaries(_texts, _values, max_size=5))
def test_to_toml_output_round_trips_through_tomllib(table: dict[str, Any]) -> None:
    assert tomllib.loads(_toml.to_toml(table)) == table


def test_to_assignments_converts_a_policy_to_key_value_arguments() -> None:
    policy = {"modes": ["plain"], "same_work": False, "privacy": {"max_epsilon": 8}}
    assert _toml.to_assignments(policy) == ['modes=["plain"]', "same_work=false", "privacy.max_epsilon=8"]


def test_to_toml_omits_none_values() -> None:
    assert tomllib.loads(_toml.to_toml({"a": None, "b": {"c": None, "d": 1}})) == {"b": {"d": 1}}


def test_to_toml_serializes_infinity() -> None:
    assert tomllib.loads(_toml.to_toml({"a": math.inf})) == {"a": math.inf}


@pytest.mark.parametrize("value", [[1], "text", {"a": object()}, {"a": [None]}])
def test_to_toml_rejects_unrepresentable_values(value: Any) -> None:
    with pytest.raises(TypeError, match=r"to_toml needs|not TOML serializable"):
        _toml.to_toml(value)

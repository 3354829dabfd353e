"""Covers the search for misspelled variables."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

COLLECTION = Path(__file__).parents[2] / "ansible"
filters = runpy.run_path(str(COLLECTION / "plugins/filter/spelling.py"))
KNOWN = filters["known_variables"]()


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("gateway_upsteam", "gateway_upstream"),
        ("gateway_up_stream", "gateway_upstream"),
        ("gatway_borker", "gateway_broker"),
        ("device_dat", "device_data"),
        ("device_stie", "device_site"),
        ("device_sute", "device_site"),
        ("devices_site", "device_site"),
        ("Device-Site", "device_site"),
        ("device_di", "device_id"),
        ("device_setting", "device_settings"),
        ("coordinater_validaton", "coordinator_validation"),
        ("fleetfed_polcy", "fleetfed_policy"),
        ("fleetfed_brokr_topic_prefix", "fleetfed_broker_topic_prefix"),
        ("replace_devices", "replace_device"),
    ],
)
def test_near_miss_gets_a_suggestion(name: str, meant: str) -> None:
    assert filters["suggestion"](name, KNOWN) == meant


@pytest.mark.parametrize(
    "name",
    [
        *("device_ip", "device_size", "device_uid", "device_date", "device_name", "device_type", "device_state"),
        *("gateway_ip", "gateway_address", "gateway_port", "hub_host", "hub_broker_host", "pub_port", "db_port"),
        *("coordinator_mode", "monitoring_port", "service_id", "service_data", "site", "fleetfed_broker_proxy"),
    ],
)
def test_innocent_name_passes(name: str) -> None:
    assert not filters["suggestion"](name, KNOWN)


@pytest.mark.long
def test_collections_own_names_and_those_in_the_guide_pass() -> None:
    texts = [path.read_text() for path in COLLECTION.rglob("*.yml")]
    guide = (COLLECTION.parent / "docs/how-to/ansible.md").read_text()
    names = set(re.findall(r"\b[a-z]+_[a-z_]+\b", "\n".join([*texts, guide])))
    # The guide and a comment give this one as an example.
    assert {name for name in names if filters["suggestion"](name, KNOWN)} == {"gateway_upsteam"}
    assert set(re.findall(r"-e (\w+)=", guide)) <= KNOWN


def test_allowed_name_passes_only_on_the_hosts_that_allow_it() -> None:
    hostvars = {"a": {"device_sites": 1, "fleetfed_allowed_variables": ["device_sites"]}, "b": {"device_sites": 1}}
    assert not filters["misspelled_variables"](["a"], hostvars)
    assert filters["misspelled_variables"](["a", "b"], hostvars) == [
        "b has the unknown variable device_sites. Did you mean device_site?"
    ]

"""The permission files that are written for RabbitMQ."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.broker.engines import Engine, render_permissions
from fleetfed.broker.inventory import Inventory
from fleetfed.broker.rabbitmq import render_definitions
from fleetfed.shared.errors import ConfigError
from tests.broker.small_fleet import FLEET


def test_unlisted_and_denied_members_are_omitted_from_permissions(tmp_path: Path) -> None:
    without_devices = Inventory(fleet="demo", sites={"north": "g-north"})
    assert not any("d-1" in path.read_text() for path in render_permissions(Engine.RABBITMQ, without_devices, tmp_path))
    assert not any(
        "d-9" in path.read_text()
        for path in render_permissions(Engine.RABBITMQ, replace(FLEET, denied=("d-9",)), tmp_path)
    )


def test_prefixes_apply_to_all_topics_and_rabbitmq_queues() -> None:
    shared = replace(FLEET, topic_prefix="lab/a", client_id_prefix="a_")
    assert render_definitions(shared) == {
        name: text.replace("ff1", r"lab\\.a\\.ff1").replace("mqtt-subscription-", "mqtt-subscription-a_")
        for name, text in render_definitions(FLEET).items()
    }


def test_a_dot_in_the_topic_prefix_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="must not contain a dot"):
        render_permissions(Engine.RABBITMQ, replace(FLEET, topic_prefix="example.org"), tmp_path)


def test_rendered_permission_files_have_mode_644(tmp_path: Path) -> None:
    files = render_permissions(Engine.RABBITMQ, FLEET, tmp_path)
    assert [str(path.relative_to(tmp_path)) for path in files] == [
        "definitions/1-topics.json",
        "definitions/2-access.json",
    ]
    assert all(path.stat().st_mode & 0o777 == 0o644 for path in files)

"""Covers the translation of a task's topics and payloads."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.wire import limits, tasks
from fleetfed.shared.wire.topics import MAX_TOPIC_LEVELS, VERB_RULES, Broadcast, Direction, SiteTopics

SITE = SiteTopics("b", "b")
TOPICS = [
    *map(SITE.broadcast, Broadcast),
    SITE.blob(bytes(16), 3),
    *(
        (SITE.up if rule.direction is Direction.UP else SITE.down)(rule.kinds[0], "b", verb)
        for verb, rule in VERB_RULES.items()
    ),
]
OF_ONE_TASK = [topic for topic in TOPICS if not tasks.is_fleet_wide(topic) and not tasks.is_bundled(topic)]


@pytest.mark.parametrize("task", ["", "b", "arm-a"])
def test_task_messages_round_trip_within_the_topic_level_limit(task: str) -> None:
    for topic in OF_ONE_TASK:
        sent = tasks.to_wire(task, topic, b"\0message")
        assert tasks.from_wire(*sent) == (task, topic, b"\0message")
        assert len(sent[0].split("/")) <= MAX_TOPIC_LEVELS


def test_default_task_leaves_topics_and_payloads_unchanged() -> None:
    assert [tasks.to_wire("", topic, b"x") for topic in TOPICS] == [(topic, b"x") for topic in TOPICS]
    assert tasks.bundle({"": b"x"}) == b"x"


def test_task_bundle_round_trips_and_truncated_bundle_is_rejected() -> None:
    parts = {"": b"one", "camera": None}
    assert tasks.unbundle(tasks.bundle(parts)) == parts
    with pytest.raises(RemoteProtocolError):
        tasks.unbundle(tasks.bundle(parts)[:-1])


@pytest.mark.parametrize("name", ["", "..", "a/b", "Camera", "default", "blob", "plan", "a" * 25, "a\n"])
def test_a_name_that_is_unsafe_in_a_topic_or_a_path_is_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match="the task name"):
        tasks.check_names([name])


def test_too_many_tasks_are_rejected() -> None:
    with pytest.raises(ConfigError, match="the limit is"):
        tasks.check_names([f"t{number}" for number in range(limits.MAX_NAMED_TASKS_PER_FLEET + 1)])

"""Match MQTT topics against filters (MQTT 5 §4.7)."""

from __future__ import annotations


def topic_matches(topic_filter: str, topic: str) -> bool:
    """Return whether ``topic_filter`` selects ``topic``; a leading wildcard never selects ``$`` topics."""
    if topic_filter == topic:
        return True
    if topic[:1] == "$" and topic_filter[:1] != "$":
        return False
    if "+" not in topic_filter and topic_filter[-1:] != "#":
        return False
    filter_levels = topic_filter.split("/")
    levels = topic.split("/")
    for index, level in enumerate(filter_levels):
        if level == "#":
            return True
        if index >= len(levels) or (level != "+" and level != levels[index]):
            return False
    return len(filter_levels) == len(levels)

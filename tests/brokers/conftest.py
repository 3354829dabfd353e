"""The broker that these tests start."""

from __future__ import annotations

import pytest
from fleetfed_testing.engines import RabbitMq


@pytest.fixture
def engine() -> RabbitMq:
    """A RabbitMQ that is not started yet. The test is skipped if it is not installed."""
    return RabbitMq()

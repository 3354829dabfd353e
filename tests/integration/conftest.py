"""The versions of FleetFed that mixed fleets run."""

import pytest
from fleetfed_testing.mixed_fleet import TODAY, released_build
from fleetfed_testing.releases import PREVIOUS_RELEASE


@pytest.fixture(scope="session")
def builds(tmp_path_factory):
    """The builds ``previous`` and ``today``. It needs the clone's history, so only slow tests may use it."""
    return {"previous": released_build(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous")), "today": TODAY}

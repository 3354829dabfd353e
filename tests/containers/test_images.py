"""Covers the optional features that the guides describe for each image's role."""

from __future__ import annotations

import pytest
from fleetfed_testing.compose_fleet import ComposeFleet
from fleetfed_testing.containers import image, run

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600), pytest.mark.usefixtures("north")]

NETWORK, DATA = "socks", "PIL.Image, soundfile, pyarrow.parquet"
MODULES = {
    "north-gateway": NETWORK,
    "north-device-1": f"{NETWORK}, {DATA}",
    "operator": f"{NETWORK}, {DATA}, pkcs11, psycopg, s3fs",
}


@pytest.mark.parametrize("service", MODULES)
def test_an_image_loads_the_optional_libraries_of_its_role_and_public_cas(fleet: ComposeFleet, service: str) -> None:
    code = f"import ssl, {MODULES[service]}; assert ssl.create_default_context().get_ca_certs()"
    fleet.inside(service, "/opt/fleetfed/bin/python3", "-c", code)


@pytest.mark.parametrize("role", ["gateway", "device", "coordinator"])
def test_an_image_without_an_invitation_asks_for_one(role: str) -> None:
    assert "set FLEETFED_INVITATION" in run("docker", "run", "--rm", "--network=none", image(role), check=False)


def test_the_coordinators_image_plans_differential_privacy(fleet: ComposeFleet) -> None:
    options = "--epsilon=8", "--rounds=20", "--devices=2000", "--cohort=200"
    assert "epsilon" in fleet.inside("operator", "fleetfed", "privacy", "plan", *options)

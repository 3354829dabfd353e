"""Covers what the coordinator's image can import, since it has neither the device nor the gateway package."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.long
def test_fleet_client_imports_without_device_and_gateway_packages() -> None:
    hide = "sys.modules['fleetfed.device'] = sys.modules['fleetfed.gateway'] = None"
    code = f"import sys; {hide}; import fleetfed.sdk.fleet"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

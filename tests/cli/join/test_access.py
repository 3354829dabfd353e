"""`fleetfed join --dir` with a directory that belongs to root, as a container's bind mount often does."""

from __future__ import annotations

import os
import tempfile

import pytest
from fleetfed_testing.joined_hub import JoinedHub

CONTAINER_USER = 10001


@pytest.mark.long_cases
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to change the user")
@pytest.mark.parametrize("mode", [0o755, 0o700])
def test_directory_of_root_is_rejected_with_the_user_who_needs_it(hub: JoinedHub, mode: int) -> None:
    invitation = hub.invite()
    with tempfile.TemporaryDirectory(dir="/tmp") as mount:
        os.chmod(mount, mode)
        os.seteuid(CONTAINER_USER)
        try:
            error = hub.fails(f"join {invitation} --dir {mount}")
        finally:
            os.seteuid(0)
    assert f"the user 10001 cannot write to {mount}, which belongs to the user 0" in error
    assert "chown 10001:" in error
    assert not hub.enroller.devices()

"""The command line ``fleetfed-helper``: run a helper, or show its status."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from fleetfed.cloud_coordinator.helper.config import HelperConfig, load
from fleetfed.shared.system import console
from fleetfed.shared.system.commandline import ServiceCommands
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.helper.runtime import Helper


def _make(config: HelperConfig) -> Helper:
    # Imported late, so that `--help` and `status` start without the MQTT client.
    from fleetfed.cloud_coordinator.helper.runtime import Helper

    return Helper(config, Identity.load(config.identity, role=Role.HELPER))


COMMANDS: Final = ServiceCommands(
    role="helper",
    description="Hold a second mask seed, so that a colluding gateway and coordinator cannot read updates. An "
    "independent party should run the helper.",
    examples="""\
example:
  fleetfed keys issue h-two --role helper
  fleetfed-helper run --config helper.toml
  fleetfed-helper status --config helper.toml --json
  fleetfed-helper status --config helper.toml --healthy

  with helper.toml:
    identity = "identities/h-two"
    state = "state"
    [broker]
    host = "broker.example.org"
""",
    load=load,
    make=_make,
    replaceable=("helper.db*", "revoked.bin"),
)


@console.exit_quietly
def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line; return the exit code."""
    return COMMANDS.main(argv)

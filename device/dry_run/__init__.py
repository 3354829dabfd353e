"""The part of a trial that runs the device's real code against a scripted fleet and scripted sensors.

Keys, state, updates and readings are synthetic, and are discarded. Nothing leaves the machine.
"""

from __future__ import annotations

from typing import Final

TRIAL_NAME: Final = "trial"
"""The name of the fleet and of its site."""

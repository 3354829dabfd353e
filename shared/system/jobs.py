"""The jobs of a device. A device is healthy only while it does all of its jobs, and an upgrade checks each one."""

from __future__ import annotations

from enum import StrEnum


class Job(StrEnum):
    """A job, by the name of its check. Releases compare their results by these names, so the names never change."""

    BOOT = "boot"
    """Start when the machine boots. The package's ``postinst`` checks this."""
    CONNECTION = "connection"
    """Connect to the fleet's broker. `fleetfed join` checks this, and `fleetfed.device.trial` checks the jobs below."""
    TRAINING = "training"
    """Train the latest model on the device's data."""
    MASKING = "masking"
    """Answer a plan: quantize, mask and sign an update."""
    PATCHING = "patching"
    """Download a model, and apply patches to it."""
    SERVING = "serving"
    """Check a released model, and provide it to applications."""
    SENSORS = "sensors"
    """Store readings and labels from topics. Only a device with ``data.sensors.broker`` has this job and `RESULTS`."""
    RESULTS = "results"
    """Publish the released model's result for each machine."""

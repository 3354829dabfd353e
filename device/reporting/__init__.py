"""Record what the device does: status file, telemetry, resource usage and the log of rounds."""

"""The job as a Flower app. It runs in Flower's environments, so it imports nothing from FleetFed."""

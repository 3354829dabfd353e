"""Recovery of the coordinator: backups, catching up with the fleet, and the repair of corrupt objects."""

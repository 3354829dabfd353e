"""The commands of `fleetfed keys`."""

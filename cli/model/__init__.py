"""The commands of `fleetfed model`."""

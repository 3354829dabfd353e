"""`fleetfed join`: make this machine a member. Devices run it too, so it must not need the operator's libraries."""

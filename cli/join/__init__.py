"""`fleetfed join`: make this machine a member. A device runs it too, so it uses none of the operator's libraries."""

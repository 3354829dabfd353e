"""`fleetfed init`: create a fleet, and with ``--here`` also set it up on this machine."""

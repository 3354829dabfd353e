"""Decide what the device does in a round, without I/O: the state machine, its events and its instructions."""

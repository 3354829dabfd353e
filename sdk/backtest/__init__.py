"""Replay old logs through a detector."""

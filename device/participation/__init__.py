"""Decide whether the device may train now: its owner's consent, and the conditions in ``[ready]``."""

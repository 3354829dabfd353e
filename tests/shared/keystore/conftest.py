"""Fixtures of the key stores' tests."""

from fleetfed_testing.joined_hub import hub

__all__ = ["hub"]

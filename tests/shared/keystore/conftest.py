"""Fixtures of the enrollment service's tests."""

from fleetfed_testing.enrollment import enrollment

__all__ = ["enrollment"]

"""Metrics for all roles and the endpoint that exposes them."""

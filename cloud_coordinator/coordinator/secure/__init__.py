"""Secure aggregation at the coordinator: seal secrets, mask seeds, unmasking and communication with helpers."""

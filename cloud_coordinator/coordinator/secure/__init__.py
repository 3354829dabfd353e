"""Secure aggregation at the coordinator: seal secrets, mask seeds and unmasking."""

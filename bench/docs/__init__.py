"""Benchmarks of the documentation."""

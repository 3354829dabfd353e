"""Decode a model's outputs, and compare them with labels."""

"""Verify what arrives from the gateway, and keep trust metadata and the model current."""

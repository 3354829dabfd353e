"""Fit a model to the user's data, and check both, before and after training."""

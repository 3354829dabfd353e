"""Compute the next version of the global model from verified partial sums."""

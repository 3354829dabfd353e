"""Deliver models and round messages to the site, and sums to the tier above."""

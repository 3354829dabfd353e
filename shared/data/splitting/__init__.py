"""Decide which examples train, and which are held out."""

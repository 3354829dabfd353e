"""Byte-exact patches from one model file to the next."""

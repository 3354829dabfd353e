"""Read directories of pictures or recordings."""

"""Find and parse the boxes of pictures."""

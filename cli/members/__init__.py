"""The commands that invite, list and remove members."""

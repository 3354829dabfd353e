"""The coordinator's control API: handles operators' commands and builds the replies."""

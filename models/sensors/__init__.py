"""Models for timed readings. `description` reads the user's TOML file, and `networks` has the built-in models."""

"""Models for sensor time series. `description` reads the user's TOML file, and `networks` has the built-in models."""

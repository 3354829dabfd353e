"""What survives a restart: the open round, and the site's devices."""

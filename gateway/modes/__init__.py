"""Gateway behavior that differs between plain and secure rounds."""

"""Load the examples that the Python API is given, and partition them among devices."""

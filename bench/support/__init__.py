"""Code that the benchmarks import or start."""

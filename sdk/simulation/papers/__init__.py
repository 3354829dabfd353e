"""`fleetfed bench`: the experiments of published papers, in simulated fleets; docs/benchmarks.md has the results.

`tables` has the settings, `datasets` reads the data, `measure` trains each row, and `report` writes tables and plots.
"""

"""Show which alarms, classes or forecasts a model would have given on old logs.

`fleetfed backtest` runs these stages:

1. `exports` reads the exported logs, and describes their channels.
2. `timeline` decides when the fleet trains.
3. `replay` trains the fleet. `playback` runs each machine's log through a device's calibration and alarm logic.
4. `alarms`, `classes` or `forecasts` scores the results as a `summary`, which `report` presents.
"""

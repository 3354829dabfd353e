"""Show which alarms, classes or forecasts a model would have given on old logs.

`fleetfed backtest` runs these stages:

1. `exports` reads the logs, and describes their channels.
2. `timeline` decides when the fleet trains.
3. `replay` trains it, and `playback` takes each machine through a device's calibration and alarm logic.
4. `alarms`, `classes` or `forecasts` judges the results, and `report` presents that `summary`.
"""

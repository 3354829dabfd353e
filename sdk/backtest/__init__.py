"""Show which alarms a detector would have raised on old logs.

`fleetfed backtest` runs these stages:

1. `exports` reads the logs, and describes their channels.
2. `timeline` decides when the fleet trains.
3. `replay` trains it, and `playback` takes each machine through a device's calibration and alarm logic.
4. `figures` counts the alarms and the faults that they found, and `report` writes the table and the page.
"""

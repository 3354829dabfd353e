"""FleetFed from Python: simulate a fleet, or drive a running one. `exports` lists what ``import fleetfed`` gives.

A simulation runs the code of devices, gateways and the coordinator, so this is the one package that imports all three.
"""

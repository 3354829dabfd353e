"""Run one job on FleetFed and on Flower, and measure both with the same instruments."""

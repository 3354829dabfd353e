"""What the coordinator knows about gateways and devices, and whom it excludes."""

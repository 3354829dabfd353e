"""How much load the brokers, gateways and coordinator can carry."""

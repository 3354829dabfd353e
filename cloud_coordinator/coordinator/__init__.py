"""The coordinator: opens rounds, updates the global model, and publishes its versions."""

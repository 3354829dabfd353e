"""Connect the parts of a device, and run the event loop of each of its tasks."""

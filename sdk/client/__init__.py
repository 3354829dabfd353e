"""The operator's client for the control protocol, and the dashboard."""

"""Outgoing packets and retained messages, which are sent only once they are durable."""

"""The I/O around the state machines: messages become events, and instructions become writes and messages."""

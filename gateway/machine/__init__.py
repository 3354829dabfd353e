"""The state machines. They turn events into instructions, and do no I/O."""

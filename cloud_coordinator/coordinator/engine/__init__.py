"""The I/O around the state machine: messages become its events, and its instructions are executed."""

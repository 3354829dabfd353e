"""What the gateway knows about the members of its site, across rounds. No I/O."""

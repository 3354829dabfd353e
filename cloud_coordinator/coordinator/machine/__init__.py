"""The state machine, which makes every decision about rounds without a clock, randomness or I/O."""

"""The data and the rules of one round: who takes part, when it closes, and what is kept of it. No I/O."""

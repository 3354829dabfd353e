"""Run the signatures of a trainable file."""

"""What a fleet loses in crashes, restarts and long runs."""

"""What attacks achieve, and what the defenses cost."""

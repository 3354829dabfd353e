"""How well a fleet learns."""

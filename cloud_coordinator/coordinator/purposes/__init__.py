"""What a round is for. Each purpose builds its part of the plan, and finishes its rounds."""

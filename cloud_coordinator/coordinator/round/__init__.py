"""The stages that every round has, whatever its purpose and its mode."""

"""The time and memory that training takes."""

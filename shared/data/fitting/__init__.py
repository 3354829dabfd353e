"""Check examples against a model's card, and give them the form that it takes."""

"""The regional gateway: relays models and plans to its site, and aggregates its devices' updates into one sum."""

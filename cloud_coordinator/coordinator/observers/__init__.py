"""Consumers of a round's result. A round knows them only as `round.observer.Observer`."""

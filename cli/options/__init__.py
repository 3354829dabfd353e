"""The options, and the types of values, that several commands share."""

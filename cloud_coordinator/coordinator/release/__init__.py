"""The stored model versions, and which of them applications use."""

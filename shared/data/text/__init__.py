"""Turn a file into lines, the rows of a table, and numbers. Nothing here knows a model."""

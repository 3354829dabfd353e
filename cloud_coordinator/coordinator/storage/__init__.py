"""The coordinator's durable state: the database and the blob store."""

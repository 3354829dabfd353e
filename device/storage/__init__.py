"""Keep the device's durable state: models, signed answers and the privacy ledger."""

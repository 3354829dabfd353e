"""Split-trust secure aggregation: masks and seals. Pure; docs/concepts/privacy.md explains the protocol."""

"""The tables of ``coordinator.toml`` that `config` assembles."""

"""Alembic's entry point. It runs the migrations in the caller's transaction, and never commits."""

from __future__ import annotations

from alembic import context

# Alembic loads this file under the module name `env_py`. Any other import must do nothing.
if __name__ == "env_py":
    context.configure(**context.config.attributes)
    context.run_migrations()

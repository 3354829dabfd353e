"""Create the tables of the first release."""

from __future__ import annotations

from alembic import op
from sqlalchemy import BigInteger, Column, Float, Integer, LargeBinary, String, Text

revision = "3"
down_revision = None

_COST_COLUMNS = ("updates", "unmeasured", "sent", "received", "processor", "training", "server_processor")


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "documents",
        Column("name", String(64), primary_key=True),
        Column("value", LargeBinary, nullable=False),
    )
    op.create_table(
        "versions",
        Column("version", Integer, primary_key=True, autoincrement=False),
        Column("parent", Integer, nullable=False),
        Column("origin", String(16), nullable=False),
        Column("source", Integer, nullable=False),
        Column("last_full_step", Integer, nullable=False),
        Column("name", String(100), nullable=False),
        Column("sha256", LargeBinary(32), nullable=False),
        Column("size", BigInteger, nullable=False),
        Column("file", LargeBinary(32)),
        Column("card", LargeBinary(32), nullable=False),
        Column("card_ref", LargeBinary, nullable=False),
        Column("full_ref", LargeBinary),
        Column("patch_ref", LargeBinary),
        Column("round", BigInteger, nullable=False),
        Column("plan_hash", LargeBinary(32)),
        Column("contributors", Integer, nullable=False),
        Column("weight", BigInteger, nullable=False),
        Column("metrics", LargeBinary, nullable=False),
        Column("created", BigInteger, nullable=False),
        Column("state", LargeBinary(32)),
        Column("clips", LargeBinary, nullable=False),
    )
    op.create_table(
        "rounds",
        Column("number", BigInteger, primary_key=True, autoincrement=False),
        Column("plan_hash", LargeBinary(32), nullable=False),
        Column("plan", LargeBinary, nullable=False),
        Column("base", Integer, nullable=False),
        Column("awaited", LargeBinary, nullable=False),
        Column("opened", BigInteger, nullable=False),
        Column("expires", BigInteger, nullable=False),
        Column("outcome", String(16), nullable=False),
        Column("reason", String(2000), nullable=False),
        Column("closed", BigInteger, nullable=False),
        Column("version", Integer, nullable=False),
        Column("participants", Integer, nullable=False),
        Column("weight", BigInteger, nullable=False),
        Column("update_bytes", BigInteger, nullable=False),
        Column("patch_bytes", BigInteger, nullable=False),
        Column("report", LargeBinary, nullable=False),
    )
    op.create_table(
        "exchanges",
        Column("round", BigInteger, primary_key=True, autoincrement=False),
        Column("gateway", String(48), primary_key=True),
        Column("proposal_header", LargeBinary(32), nullable=False),
        Column("proposal", LargeBinary, nullable=False),
        Column("commit_header", LargeBinary(32), nullable=False),
        Column("commit", LargeBinary, nullable=False),
        Column("members", LargeBinary, nullable=False),
        Column("counts", LargeBinary, nullable=False),
    )
    op.create_table(
        "reveals",
        Column("round", BigInteger, primary_key=True, autoincrement=False),
        Column("gateway", String(48), primary_key=True),
        Column("reveal_header", LargeBinary(32), nullable=False),
        Column("receipt", LargeBinary, nullable=False),
        Column("failed", Text, nullable=False),
        Column("reveal_words", LargeBinary),
        Column("reveal_blob", LargeBinary(32)),
        Column("left_out", LargeBinary),
    )
    op.create_table(
        "seals",
        Column("round", BigInteger, primary_key=True, autoincrement=False),
        Column("secret", LargeBinary(32), nullable=False),
    )
    op.create_table(
        "devices",
        Column("id", String(48), primary_key=True),
        Column("site", String(48), nullable=False),
        Column("first_round", BigInteger, nullable=False),
        Column("last_round", BigInteger, nullable=False),
        Column("contributions", Integer, nullable=False),
        Column("pending", BigInteger, nullable=False),
    )
    op.create_table(
        "costs",
        Column("round", BigInteger, primary_key=True, autoincrement=False),
        Column("site", Text, primary_key=True),
        Column("owner", Text, primary_key=True),
        *(Column(name, BigInteger, nullable=False) for name in _COST_COLUMNS),
        Column("gain", Float),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "requests",
        Column("message_id", LargeBinary(16), primary_key=True),
        Column("operator", String(48), nullable=False),
        Column("expires", BigInteger, nullable=False),
        Column("response", LargeBinary, nullable=False),
    )
    op.create_table(
        "published",
        Column("digest", LargeBinary(32), primary_key=True),
        Column("ref", LargeBinary, nullable=False),
    )
    op.create_table(
        "files",
        Column("name", String(64), primary_key=True),
        Column("start", BigInteger, primary_key=True, autoincrement=False),
        Column("data", LargeBinary, nullable=False),
    )

"""Build a pretended next version of FleetFed, by changing a copy of the sources as docs/contributing/extend.md says.

Its messages and a device's record have the field ``added``, which it always sets. Its table ``rounds`` has such a
column. Policy, plan and model card have the must-understand field ``limit``. A plan of `LIMITED_EPOCHS` sets it.
"""

from __future__ import annotations

import ast
import os
import shutil
from pathlib import Path

import fleetfed
from fleetfed.cloud_coordinator.coordinator.storage.tables import SCHEMA_VERSION
from fleetfed.shared.version import VERSION

NEXT_VERSION = "99.0.0"
LIMITED_EPOCHS = 7
DIE_AT = "FLEETFED_DIE_AT"
"""Environment variable: the build kills itself after the first SQL statement that starts with its value."""

_STORAGE = "cloud_coordinator/coordinator/storage"
_OPTIONAL = {
    "shared/wire/messages.py": (
        "Manifest Plan RoundEnd Decline Receipt Proposal Commit Reveal MemberStatus DeviceCount Status"
    ),
    "shared/wire/masking.py": "Cosign",
    "shared/wire/results.py": "Results",
    "shared/wire/trust.py": "TrustBundle",
    "device/storage/store.py": "_Record",
}
_REQUIRED = {"shared/wire/messages.py": "Plan", "shared/trust/policy.py": "Policy", "shared/model/card.py": "ModelCard"}
_SIGN = "        raw = bytes(body) if isinstance(body, bytes | memoryview) else codec.encode(body)\n"
_SET_FIELDS = f"""\
        from dataclasses import replace
        if hasattr(body, "added"):
            body = replace(body, added=1)
        if kind is MessageKind.PLAN and body.trains and body.train.training.epochs == {LIMITED_EPOCHS}:
            body = replace(body, limit=1)
"""
_DIE = f"""
import os, sqlalchemy

@sqlalchemy.event.listens_for(sqlalchemy.Engine, "after_cursor_execute")
def die(connection, cursor, statement, *_):
    is_copy = "schema-" in (connection.engine.url.database or "")
    if ("copy: " * is_copy + statement.strip()).startswith(os.environ.get("{DIE_AT}", "never")):
        os.kill(os.getpid(), 9)
"""
_CHANGES = (
    ("shared/version.py", f'"{VERSION}"', f'"{NEXT_VERSION}"'),
    ("shared/trust/signer.py", _SIGN, _SET_FIELDS + _SIGN),
    ("shared/node/presence.py", "= Presence(", "= Presence(added=1,"),
    ("device/modes/disclosure.py", '"state since', '"added state since'),
    ("device/modes/disclosure.py", '"plan reason', '"added plan reason'),
    ("device/storage/store.py", "codec.encode(record)", "codec.encode(replace(record, added=1))"),
    ("cloud_coordinator/authority/keys/online.py", "replace(parts,", "replace(parts, added=1,"),
    (
        f"{_STORAGE}/tables.py",
        f"\nSCHEMA_VERSION: Final = {SCHEMA_VERSION}",
        f"{_DIE}\nSCHEMA_VERSION: Final = {SCHEMA_VERSION + 1}",
    ),
    (f"{_STORAGE}/tables.py", 'Column("report",', 'Column("added", Integer), Column("report",'),
    (f"{_STORAGE}/tables.py", "    patch_bytes: int = 0\n", "    patch_bytes: int = 0\n    added: int | None = 1\n"),
)
_MIGRATION = f"""\
import sqlalchemy as sa
from alembic import op

revision, down_revision = "{SCHEMA_VERSION + 1}", "{SCHEMA_VERSION}"

def upgrade():
    op.add_column("rounds", sa.Column("added", sa.Integer))
    op.execute("UPDATE rounds SET added = 0")
"""


def _add_field(path: Path, name: str, field: str, kind: str) -> None:
    text = path.read_text()
    (found,) = (each for each in ast.parse(text).body if isinstance(each, ast.ClassDef) and each.name == name)
    lines = text.splitlines(keepends=True)
    lines.insert(found.end_lineno or 0, f"    {field}: int = field(default=0, metadata={kind})\n")
    imports = f"import annotations\nfrom dataclasses import field\nfrom fleetfed.shared.wire.codec import {kind}\n"
    path.write_text("".join(lines).replace("import annotations\n", imports, 1))


def build_next(directory: Path) -> dict[str, str]:
    """Write the build to a directory, and return the environment variables with which Python runs it."""
    package = directory / "fleetfed"
    shutil.copytree(fleetfed.__path__[0], package)
    for classes, field, kind in ((_OPTIONAL, "added", "SPARSE"), (_REQUIRED, "limit", "MUST_UNDERSTAND")):
        for file, names in classes.items():
            for name in names.split():
                _add_field(package / file, name, field, kind)
    for file, old, new in _CHANGES:
        text = (package / file).read_text()
        assert text.count(old) == 1, f"{file} has changed: expected {old!r} once"
        (package / file).write_text(text.replace(old, new))
    (package / _STORAGE / "migrations" / "versions" / "next.py").write_text(_MIGRATION)
    return {"PYTHONPATH": f"{directory}{os.pathsep}{Path(__file__).parents[1]}", "OPENBLAS_NUM_THREADS": "1"}

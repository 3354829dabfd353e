"""Dump a coordinator's PostgreSQL database, load the dump, and read its rows without a server."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from fleetfed_testing.programs import require

DUMP = "postgresql.sql"
_COPY = re.compile(r"^COPY (\w+)\.(\w+) \((.*?)\) FROM stdin;\n(.*?)^\\\.$", re.MULTILINE | re.DOTALL)


def _run(program, url, *words):
    path = Path(require("initdb")).resolve().with_name(program)
    address = url.replace("+psycopg", "")
    return subprocess.run([path, "--dbname", address, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def dump(url, directory):
    text = _run("pg_dump", url, "--no-owner")
    # Other versions of psql do not know these commands.
    (directory / DUMP).write_text(re.sub(r"(?m)^\\(un)?restrict .*\n", "", text))


def load(url, directory):
    _run("psql", url, "--no-psqlrc", "--set", "ON_ERROR_STOP=1", "--file", directory / DUMP)


def use(url, directory):
    """Write a database's URL into the coordinator's settings. It is empty for SQLite."""
    path = directory / "coordinator" / "coordinator.toml"
    path.write_text(re.sub(r"(?m)^database = .*", f'database = "{url}"', path.read_text()))


def _value(text):
    if text == r"\N":
        return None
    return bytes.fromhex(text[3:]) if text.startswith(r"\\x") else text


def dumped_rows(directory):
    """Return the rows in a dump, by schema and table. A value is None, bytes or text."""
    schemas = {}
    for schema, table, names, lines in _COPY.findall((directory / DUMP).read_text()):
        columns = names.replace('"', "").split(", ")
        rows = [dict(zip(columns, map(_value, line.split("\t")), strict=True)) for line in lines.splitlines()]
        schemas.setdefault(schema, {})[table] = rows
    return schemas

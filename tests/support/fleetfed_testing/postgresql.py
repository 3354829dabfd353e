"""A PostgreSQL server of the tests' own: a new cluster in a directory that is removed at the end, on a socket there."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE

USER = "postgres"
"""Whom the server runs as where the tests run as root, which it refuses to."""


class PostgreSQL:
    """A PostgreSQL server for tests. Skips the test where PostgreSQL is not installed."""

    def __init__(self) -> None:
        self._programs = Path(require("initdb")).resolve().parent
        self._user = USER if os.geteuid() == 0 else None
        self._directory = Path(tempfile.mkdtemp(prefix="fleetfed-pg-"))
        self._numbers = itertools.count(1)
        if self._user is not None:
            shutil.chown(self._directory, self._user, self._user)
        data = str(self._directory / "data")
        self._run("initdb", "--pgdata", data, "--username", USER, "--auth", "trust", "--no-sync")
        self.start()

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), *arguments]
        log = self._directory / "log"
        done = subprocess.run(
            command, user=self._user, group=self._user, cwd=self._directory, capture_output=True, timeout=PATIENCE
        )
        if done.returncode:
            pytest.fail(f"{program}: {done.stderr.decode()}{log.read_text() if log.exists() else ''}")

    def start(self) -> None:
        settings = f"-k {self._directory} -c listen_addresses='' -c max_connections=30"
        place = ("--pgdata", str(self._directory / "data"), "--log", str(self._directory / "log"))
        self._run("pg_ctl", "start", "--wait", *place, "--options", settings)

    def stop(self, mode: str = "fast") -> None:
        self._run("pg_ctl", "stop", "--wait", "--mode", mode, "--pgdata", str(self._directory / "data"))

    def close(self) -> None:
        self.stop("immediate")
        shutil.rmtree(self._directory)

    def new_database(self) -> str:
        """The URL of an empty database."""
        name = f"fleet{next(self._numbers)}"
        self._run("createdb", "--host", str(self._directory), "--username", USER, name)
        return f"postgresql+psycopg://{USER}@/{name}?host={self._directory}"

    @contextmanager
    def pooled(self, url: str, settings: str = "") -> Iterator[str]:
        """Run PgBouncer in session mode on a socket, and yield the URL that reaches a database through it."""
        directory = self._directory
        (directory / "users").write_text(f'"{USER}" ""\n')
        (directory / "pooler.ini").write_text(
            f"[databases]\n* = host={directory}\n[pgbouncer]\npool_mode = session\nlisten_port = 6432\n"
            f"unix_socket_dir = {directory}\nauth_type = trust\nauth_file = {directory}/users\n{settings}\n"
        )
        command = [require("pgbouncer"), "--quiet", "pooler.ini"]
        socket = directory / ".s.PGSQL.6432"
        with subprocess.Popen(command, user=self._user, group=self._user, cwd=directory) as pooler:
            try:
                deadline = time.monotonic() + PATIENCE
                while not socket.exists():
                    assert pooler.poll() is None
                    assert time.monotonic() < deadline
                    time.sleep(0.02)
                yield f"{url}&port=6432"
            finally:
                pooler.kill()
                socket.unlink(missing_ok=True)

"""Covers the simulations that each release has checkpointed. They start from an ordinary .tflite file."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import msgpack
import pytest

from fleetfed.cli import app
from fleetfed.models import tflite_source
from fleetfed.models.importer import build as importer
from fleetfed.models.importer.isolation import try_import
from fleetfed.sdk.simulation.checkpoint import Checkpoint
from tests.vectors.stored import archive, catalog
from tests.vectors.stored.write_checkpoints import MODEL, ROUNDS, command, simulate

pytestmark = pytest.mark.long


def change_importer(monkeypatch):
    """Make the importer a later one, which writes another trainable file."""
    # The importer's own process would not have these changes.
    monkeypatch.setattr(tflite_source, "import_model", try_import)
    before, write_program = tflite_source.build(Path(MODEL)), importer.write_program

    def write_more(program, *, metadata, **options):
        return write_program(program, metadata={"later": bytes(100), **metadata}, **options)

    monkeypatch.setattr(importer, "IMPORTER_VERSION", importer.IMPORTER_VERSION + 1)
    monkeypatch.setattr(importer, "write_program", write_more)
    assert len(tflite_source.build(Path(MODEL)).data) > len(before.data)


def read(path):
    return msgpack.unpackb(Path(path).read_bytes()[32:])


@pytest.mark.usefixtures("no_build_cache")
@pytest.mark.parametrize("importer_is", ["today's", "changed"])
@pytest.mark.parametrize("caller", ["python", "command"])
@pytest.mark.parametrize("fixture", catalog.stored("checkpoints"))
def test_checkpoint_continues_with_its_stored_model_and_history(fixture, caller, importer_is, tmp_path, monkeypatch):
    facts = archive.unpack(catalog.path_of(fixture), tmp_path)[caller]
    monkeypatch.chdir(tmp_path)
    if importer_is == "changed":
        change_importer(monkeypatch)
    path = f"{caller}.checkpoint"
    before, models = read(path), {}
    store = Checkpoint.store

    def note(checkpoint, run, *, finished):
        models[len(run.history)] = run.model
        store(checkpoint, run, finished=finished)

    monkeypatch.setattr(Checkpoint, "store", note)
    if caller == "python":
        simulate(ROUNDS + 2)
    else:
        assert app.run(command(ROUNDS + 2).split()) == 0

    after = read(path)
    assert list(models) == [ROUNDS, ROUNDS + 1, ROUNDS + 2]
    assert hashlib.sha256(models[ROUNDS]).hexdigest() == facts["sha256"]
    assert after["model"] == models[ROUNDS + 2] != models[ROUNDS]
    assert after["card"] == before["card"]
    assert [(row["round"], row["contributors"]) for row in after["history"]] == [(n + 1, 5) for n in range(ROUNDS + 2)]
    for row, stored in zip(after["history"], facts["history"], strict=False):
        assert json.dumps({name: row[name] for name in stored}) == json.dumps(stored)

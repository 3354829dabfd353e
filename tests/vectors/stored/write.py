"""Write one fixture with whichever FleetFed this Python imports: ``python -m tests.vectors.stored.write FILE``.

The keys in the fixtures belong to no real fleet.
"""

from __future__ import annotations

import importlib
import shutil
import sys
import tempfile
from pathlib import Path

from tests.vectors.stored import archive
from tests.vectors.stored.contents import contents

WRITERS = {
    "fleet": ("write_open_round", {}),
    "deployed": ("write_deployed", {"rehearse": True}),
    "unrehearsed": ("write_deployed", {"rehearse": False}),
    "checkpoints": ("write_checkpoints", {}),
    "tiers": ("write_tiers", {"postgresql": False}),
    "postgresql": ("write_tiers", {"postgresql": True}),
    "joined": ("write_joined", {}),
    "rolled_back": ("write_releases", {"story": "rolled_back"}),
    "canary": ("write_releases", {"story": "canary"}),
    "detector": ("write_releases", {"story": "detector"}),
}
"""The module that writes each fixture, and its arguments."""


def main(target):
    module, arguments = WRITERS[target.name.removesuffix(archive.SUFFIX)]
    # After a failure, the directory stays, with the logs.
    directory = Path(tempfile.mkdtemp(prefix="fixture-")).resolve()
    facts = importlib.import_module(f"tests.vectors.stored.{module}").write(directory, **arguments)
    archive.make_paths_relative(directory)
    archive.pack(directory, {**facts, "contents": contents(directory)}, target)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

"""``python -m fleetfed.models.builder SOURCE DIRECTORY``: build without the `fleetfed` command."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from fleetfed.models.assembly.built import DEFAULT_BATCH
from fleetfed.models.builder.build import build_to_directory
from fleetfed.shared.errors import ConfigError


def main(arguments: list[str] | None = None) -> int:
    """Build one model. Return 0 on success, or 2 after printing the error to stderr."""
    parser = argparse.ArgumentParser(prog="python -m fleetfed.models.builder", description=__doc__)
    parser.add_argument("source", help="path/to/model.keras, or module:function")
    parser.add_argument("directory", type=Path, help="output directory for NAME.tflite and NAME.card")
    parser.add_argument("--batch", type=int, default=DEFAULT_BATCH, help="batch size for training")
    parser.add_argument("--name", default="", help="model name (default: the Keras model's name)")
    parser.add_argument(
        "--class-name", action="append", default=[], help="name of a class; repeat for each class, in order"
    )
    options = parser.parse_args(arguments)
    try:
        paths = build_to_directory(
            options.source,
            options.directory,
            batch=options.batch,
            name=options.name,
            class_names=options.class_name,
        )
    except ConfigError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    print(paths.model)
    print(paths.card)
    return 0


if __name__ == "__main__":
    sys.exit(main())

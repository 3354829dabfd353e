"""The shipped files are up to date with the builder."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.models import zoo
from fleetfed.models.builder.build import BUILDER_VERSION
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire import compression

REMEDY = "run `.venv-tf/bin/python -m fleetfed.models.zoo.ship models/zoo`, and commit the result"


def test_shipped_models_are_from_the_current_builder():
    for name in zoo.MODEL_NAMES:
        assert zoo.load_card(name).builder.startswith(f"fleetfed {BUILDER_VERSION},"), f"{name} is stale: {REMEDY}"


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_shipped_model_files_match_a_fresh_build(name):
    from fleetfed.models.zoo.ship import shipped_files

    directory = Path(zoo.__file__).parent
    files = shipped_files(name)
    ours, theirs = ModelCard.decode(files[f"{name}.card"]).builder, zoo.load_card(name).builder
    assert ours == theirs, f"{name} was built with {theirs}, and this is {ours}: {REMEDY}"
    for file_name, built in files.items():
        shipped = directory.joinpath(file_name).read_bytes()
        if file_name.endswith(".zst"):
            size = ModelCard.decode(directory.joinpath(f"{name}.card").read_bytes()).file_bytes
            built, shipped = compression.decompress(built, size=size), compression.decompress(shipped, size=size)
        if file_name.endswith(".card"):
            same = ModelCard.decode(built) == ModelCard.decode(shipped)
        else:
            same = built == shipped
        assert same, f"{file_name} is stale: {REMEDY}"

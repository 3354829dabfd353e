"""Covers the cards of today's object detectors in the previous release."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
from fleetfed_testing.object_detectors import ALL_FAMILIES, model
from fleetfed_testing.releases import PREVIOUS_RELEASE, check_out

pytestmark = pytest.mark.slow

READER = """
import sys
from pathlib import Path
from fleetfed.shared.model.card import ModelCard
for name in sys.argv[1:]:
    print(ModelCard.decode(Path(name).read_bytes()).task)
"""


def test_previous_release_reads_the_card_of_every_family_that_is_not_padded(tmp_path) -> None:
    environment = os.environ | check_out(PREVIOUS_RELEASE, tmp_path / "previous")
    for family in ALL_FAMILIES:
        # The previous release cannot pad pictures, and must refuse a card that asks for it.
        card = model(family).card
        (tmp_path / family).write_bytes(replace(card, inputs=(replace(card.inputs[0], fit=None),)).encode())
    command = sys.executable, "-c", READER, *ALL_FAMILIES
    printed = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout
    assert printed.split() == ["object_detection"] * len(ALL_FAMILIES)

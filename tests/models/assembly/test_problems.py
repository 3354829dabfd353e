from __future__ import annotations

import pytest

from fleetfed.models.assembly.problems import reason_of

LAYER = (
    "Exception encountered when calling Mine.call().\n\n\x1b[1m{}\x1b[0m\n\nArguments received by Mine.call():\n  x=1"
)
GUESS = "Could not automatically infer the output shape of 'mine'. Error encountered:\n\n"


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ("data/x.csv: no such file", "data/x.csv: no such file"),
        (LAYER.format("the sizes differ. You may want to"), "the sizes differ"),
        (LAYER.format(f"{GUESS}no bool is allowed. Use another"), "no bool is allowed"),
        (
            "Sequential could not be read.\nconfig={}.\n\nException encountered: Could not locate 'f'. See",
            "Could not locate 'f'",
        ),
        ("", ""),
    ],
)
def test_reason_is_extracted_from_the_keras_error_message(said: str, reason: str) -> None:
    assert reason_of(ValueError(said)) == f"ValueError: {reason}"

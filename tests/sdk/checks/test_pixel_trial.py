from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, save_pictures
from fleetfed_testing.small_graphs import Writer

from fleetfed.sdk.checks.preview import Preview, of_path
from fleetfed.shared.errors import ConfigError

BRIGHTNESS = np.array([20, 100, 160, 250], np.uint8)


def previewed(directory, labels, *, quantized_from: float, **options) -> Preview:
    """Preview a file that names the nearest of four gray levels if it gets x / 255."""
    write, scale, levels = Writer(1, 2, 2, 1), (1 - quantized_from) / 255, BRIGHTNESS / np.float32(255)
    x = write("DEQUANTIZE", write.quantize(0, scale, round(-128 - quantized_from / scale)), shape=(1, 2, 2, 1))
    flat = write("RESHAPE", x, np.array([1, 4], np.int32), shape=(1, 4))
    kernel = np.tile(levels[:, None] / 2, 4)
    write("FULLY_CONNECTED", flat, kernel, -(levels**2), shape=(1, 4), options="FullyConnected")
    built = imported(write.graph, objective="classification", **options)
    pictures = np.tile(BRIGHTNESS[:, None, None], (10, 2, 2))
    card = replace(built.card, is_pretrained=True)
    return of_path(built.data, card, save_pictures(directory, pictures, labels * 10, devices=1))


def test_inferred_range_stops_the_preview_if_another_is_clearly_better(tmp_path) -> None:
    with pytest.raises(ConfigError, match=r"is 0.50 with .* but 1.00 with 0 to 1 \(x / 255\).*--input-range"):
        previewed(tmp_path, [0, 1, 2, 3], quantized_from=-1).check(allow_low_score=False)


@pytest.mark.long
def test_stated_range_gets_only_a_warning(tmp_path) -> None:
    seen = previewed(tmp_path, [0, 1, 2, 3], quantized_from=-1, input_range=(-1, 1))
    assert not seen.stop_reason
    assert "but 1.00 with 0 to 1" in seen.warnings[0]


@pytest.mark.long_cases
@pytest.mark.parametrize("labels", [[0, 1, 2, 3], [0, 0, 0, 0]], ids=["four classes", "one class"])
def test_right_range_is_not_doubted_even_if_a_constant_answer_is_more_often_right(tmp_path, labels) -> None:
    assert "may be wrong" not in str(previewed(tmp_path, labels, quantized_from=-1, input_range=(0, 1)))


@pytest.mark.long
def test_range_that_the_quantized_input_cannot_hold_is_not_suggested(tmp_path) -> None:
    # These labels are the answers for x - 128.
    assert "may be wrong" not in str(previewed(tmp_path, [0, 0, 3, 3], quantized_from=0))

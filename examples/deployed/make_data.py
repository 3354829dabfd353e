"""Write the tutorial's pictures into the current directory: digits from cameras that have shifted by one pixel.

python make_data.py [LABELS_PER_CAMERA]    # 20 by default, and at most 160
"""

import sys
from pathlib import Path

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits

NAMES = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"]
LABELS_PER_CAMERA = int(sys.argv[1]) if len(sys.argv) > 1 else 20


def save(picture: np.ndarray, path: Path) -> None:
    """Write a PNG file, and create its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(picture).save(path)


values, labels = load_digits(return_X_y=True)
pictures = np.rint(values * 255 / 16).astype("uint8").reshape(-1, 8, 8)
Path("labels.txt").write_text("\n".join(NAMES) + "\n")

# The model was trained on the first 600 digits.
for number in range(64):
    save(pictures[number], Path(f"samples/{number}.png"))
shifted = np.roll(pictures, 1, axis=2)
for number in range(1400, len(pictures)):
    save(shifted[number], Path("test", NAMES[labels[number]], f"{number}.png"))

# Each camera has taken 160 pictures, and somebody has labeled a random few of them.
rng = np.random.default_rng(0)
for camera in range(5):
    for number in rng.choice(range(600 + camera, 1400, 5), LABELS_PER_CAMERA, replace=False):
        save(shifted[number], Path(f"cameras/camera-{camera + 1}", NAMES[labels[number]], f"{number}.png"))
for number in range(600, 1400, 5):
    save(shifted[number], Path("seen", NAMES[labels[number]], f"{number}.png"))

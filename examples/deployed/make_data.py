"""Write the tutorial's pictures into the current directory: digits from cameras that have shifted by one pixel."""

from pathlib import Path

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits

NAMES = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"]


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
for number in range(600, len(pictures)):
    directory = f"cameras/camera-{number % 5 + 1}" if number < 1400 else "test"
    save(np.roll(pictures[number], 1, axis=1), Path(directory, NAMES[labels[number]], f"{number}.png"))

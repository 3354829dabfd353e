"""Write the tutorial's data into the current directory: digits from cameras that have shifted by one pixel."""

from pathlib import Path

import numpy as np
from sklearn.datasets import load_digits

images, y = load_digits(return_X_y=True)
x = (images / 16).astype("float32").reshape(-1, 8, 8, 1)
shifted = np.roll(x, 1, axis=2)

# The model was trained on the first 600 digits.
np.savez("samples.npz", x=x[:64])
Path("cameras").mkdir(exist_ok=True)
for number in range(5):
    own = slice(600 + number, 1400, 5)
    np.savez(f"cameras/camera-{number + 1}.npz", x=shifted[own], y=y[own])
np.savez("test.npz", x=shifted[1400:], y=y[1400:])

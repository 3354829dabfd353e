"""Read examples and labels from ``.npz``, ``.npy`` and IDX files, within size limits. Nothing is ever unpickled."""

from __future__ import annotations

import math
import struct
import threading
import zipfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Any, Final

import numpy as np

from fleetfed.shared.data.class_shares import Shares, classes_of, has_classes
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.errors import check_file
from fleetfed.shared.data.formats.named_arrays import from_arrays
from fleetfed.shared.data.intake import MIB, Intake
from fleetfed.shared.data.splitting import fingerprints
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.text import unsupported
from fleetfed.shared.data.text.gzip_log import head_of, open_decompressed
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import BLOCK_VALUES, Array
from fleetfed.shared.system import progress

SUFFIXES: Final = (".npz", ".npy")
_ZIP_MAGICS: Final = (b"PK\3\4", b"PK\5\6")
_NPY_MAGIC: Final = b"\x93NUMPY"
_NPY_HEADER_LOCK: Final = threading.Lock()
"""NumPy parses a header with `ast`, which is not thread-safe before Python 3.11.8, and Debian 12 has 3.11.2
(https://github.com/python/cpython/issues/106905). A simulation loads its devices' data in threads."""
_LABEL_PAGE_BYTES: Final = 32 * MIB
"""The labels of an array that exceeds the size limit are read in parts of this size."""
_IDX_MAGIC: Final = b"\0\0"
_IDX_TYPES: Final[dict[int, np.dtype[Any]]] = {
    0x08: np.dtype(np.uint8),
    0x09: np.dtype(np.int8),
    0x0B: np.dtype(">i2"),
    0x0C: np.dtype(">i4"),
    0x0D: np.dtype(">f4"),
    0x0E: np.dtype(">f8"),
}


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a file is meant to hold arrays."""
    if not path.is_file():
        return False
    head = head_of(path)
    # A file of only zeros, which a power cut may leave, also begins like IDX, so check the type byte too.
    is_idx = head.startswith(_IDX_MAGIC) and head[2:3] != b"\0"
    return is_idx or head.startswith((_NPY_MAGIC, *_ZIP_MAGICS)) or path.suffix.lower() in SUFFIXES


def read(intake: Intake, path: Path, targets: Targets) -> Examples:
    """Read the newest examples of each class, without holding the others in memory."""
    return (_read_npz if _is_npz(path) else _read_pair)(intake, path, targets)


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each example. The file is streamed, and its values are not checked."""
    if _is_npz(path):
        return _npz_fingerprints(path)
    with open_decompressed(path) as file:
        return _array_fingerprints(file, path)


def _is_npz(path: Path) -> bool:
    head = head_of(path)
    if path.suffix.lower() == ".npz" and not head.startswith((_NPY_MAGIC, *_ZIP_MAGICS)):
        raise ConfigError(f"{path} is not a readable .npz file; create it with numpy.savez")
    return head.startswith(_ZIP_MAGICS)


def _read_npz(intake: Intake, path: Path, targets: Targets) -> Examples:
    """Read the newest examples of an ``.npz`` file."""
    with zipfile.ZipFile(path) as archive:
        names = [name.removesuffix(".npy") for name in archive.namelist() if name.endswith(".npy")]
        if not names:
            raise unsupported.unsupported_error(path, unsupported.DATA_REMEDY)

        def open_array(name: str) -> tuple[IO[bytes], str]:
            return archive.open(f"{name}.npy"), f"{path}: {name}"

        def collect(get: Callable[[str], Array]) -> Examples:
            return from_arrays(str(path), names, get, intake.config, targets)

        return _read_newest(intake, targets, open_array, collect)


def _read_pair(intake: Intake, path: Path, targets: Targets) -> Examples:
    """Read the newest examples of an ``.npy`` or IDX file, and their labels from another."""
    labels = intake.config.labels
    if labels:
        check_file(labels)
    elif targets.needed:
        raise ConfigError(f"{path} contains only one array; set `labels` to the file that contains the labels")

    def open_array(name: str) -> tuple[IO[bytes], str]:
        return open_decompressed(Path(name)), name

    def collect(get: Callable[[str], Array]) -> Examples:
        x = get(str(path))
        y = get(str(labels)) if labels else None
        return Examples({"x": x}, y)

    return _read_newest(intake, targets, open_array, collect)


def _read_newest(
    intake: Intake,
    targets: Targets,
    open_: Callable[[str], tuple[IO[bytes], str]],
    collect: Callable[[Callable[[str], Array]], Examples],
) -> Examples:
    """Read the newest rows of each class from the arrays that ``collect`` asks for. Their headers show how many fit."""
    lengths = {}
    sizes = {}
    placeholders = {}

    def measure(name: str) -> Array:
        file, where = open_(name)
        with file:
            shape, dtype, _ = _array_header(file, where)
        if dtype.hasobject:
            raise ConfigError(
                f"{where} contains Python objects, which are not safe to load; save numeric arrays instead"
            )
        lengths[name] = math.prod(shape[:1])
        sizes[name] = math.prod(shape[1:]) * dtype.itemsize
        placeholders[name] = np.empty(0)
        return placeholders[name]

    y = collect(measure).labels
    examples = max(lengths.values())
    surplus = intake.surplus(examples, sum(sizes.values()))
    if not surplus:
        return collect(lambda name: _read_array(*open_(name)))
    if len(set(lengths.values())) > 1:
        found = ", ".join(f"{length} in {name!r}" for name, length in lengths.items())
        raise ConfigError(f"{intake.where}: the arrays differ in their number of examples: {found}")
    rows = np.arange(surplus, examples)
    for name, placeholder in placeholders.items():
        if placeholder is y and has_classes(targets):
            page = max(_LABEL_PAGE_BYTES // (sizes[name] + rows.itemsize), 1)
            pages = (np.arange(start, min(start + page, examples)) for start in range(0, examples, page))
            rows = _choose_rows(((part, _read_array(*open_(name), part)) for part in pages), len(rows), targets, rows)
    return collect(lambda name: _read_array(*open_(name), rows))


def _choose_rows(pages: Iterable[tuple[Array, Array]], limit: int, targets: Targets, newest: Array) -> Array:
    """Return the rows that stay, given the numbers and labels of all rows; ``newest`` if these are not classes."""
    shares = Shares()
    rows = classes = None
    for page_rows, labels in pages:
        page_classes = classes_of(labels, targets)
        if page_classes is None:
            return newest
        rows = page_rows if rows is None else np.concatenate([rows, page_rows])
        classes = page_classes if classes is None else np.concatenate([classes, page_classes])
        chosen = shares.choose(classes, len(rows), limit)
        rows, classes = rows[chosen], classes[chosen]
    return newest if rows is None else rows


def _read_array(opened: IO[bytes], where: str, rows: Array | None = None) -> Array:
    """Read an .npy or IDX array, or only these rising rows, without an intermediate copy. Close the file."""
    with opened as file:
        shape, dtype, fortran_order = _array_header(file, where)
        kept_shape = shape if rows is None else (len(rows), *shape[1:])
        size = math.prod(shape) * dtype.itemsize
        data = np.empty(math.prod(kept_shape) * dtype.itemsize, dtype=np.uint8)
        if rows is None or not size:
            bytes_read = _read_into(file, data)
        else:
            # In Fortran order, each column holds one value of every row.
            runs = data.reshape(math.prod(shape[1:]) if fortran_order else 1, len(rows), -1)
            bytes_read = sum(_read_rows(file, shape[0], rows, run) for run in runs)
        if bytes_read < size or file.read(1):
            actual_size = bytes_read if bytes_read < size else "more"
            raise ValueError(
                f"the header of {where} declares {size} bytes of data, but the file contains {actual_size}"
            )
    return data.view(dtype).reshape(kept_shape, order="F" if fortran_order else "C")


def _read_rows(file: IO[bytes], length: int, rows: Array, kept: Array) -> int:
    """Read ``length`` rows, and put the chosen ones into ``kept``. Return the number of bytes read."""
    buffer = np.empty((max(MIB // kept.shape[1], 1), kept.shape[1]), np.uint8)
    bytes_read = 0
    for start in range(0, length, len(buffer)):
        block = buffer[: length - start]
        block_bytes = _read_into(file, block.reshape(-1))
        bytes_read += block_bytes
        if block_bytes < block.size:
            break
        first, last = np.searchsorted(rows, (start, start + len(block)))
        kept[first:last] = block[rows[first:last] - start]
    return bytes_read


def _read_into(file: IO[bytes], data: Array) -> int:
    """Fill an array of bytes, unless the file ends. Return the number of bytes read."""
    position = 0
    while part := file.read(min(MIB, len(data) - position)):
        data[position : position + len(part)] = np.frombuffer(part, dtype=np.uint8)
        position += len(part)
        progress.advance()
    return position


def _array_header(file: IO[bytes], where: str) -> tuple[tuple[int, ...], np.dtype[Any], bool]:
    """Read the header of an .npy or IDX file; return shape, dtype, and whether the values are in Fortran order.

    An IDX file (Y. LeCun's format) has two zero bytes, a type byte and the number of dimensions. The size of each
    dimension and the values follow, big-endian.
    """
    magic = file.read(4)
    if _NPY_MAGIC.startswith(magic) and magic:
        version = file.read(4)[2:]
        with _NPY_HEADER_LOCK:
            if version == b"\1\0":
                shape, fortran_order, dtype = np.lib.format.read_array_header_1_0(file)
            else:
                shape, fortran_order, dtype = np.lib.format.read_array_header_2_0(file)
        return shape, dtype, fortran_order
    if len(magic) != 4 or magic[:2] != _IDX_MAGIC or magic[2] not in _IDX_TYPES or not 1 <= magic[3] <= 8:
        raise ConfigError(f"{where} is not in .npy or IDX format; create it with numpy.save")
    sizes = file.read(4 * magic[3])
    if len(sizes) != 4 * magic[3]:
        raise ConfigError(f"{where}: the header is truncated")
    return struct.unpack(f">{magic[3]}I", sizes), _IDX_TYPES[magic[2]], False


def _npz_fingerprints(path: Path) -> Fingerprints:
    """Return a fingerprint of each example in an ``.npz`` file."""
    with zipfile.ZipFile(path) as archive:
        names = sorted(name for name in archive.namelist() if name.endswith(".npy"))
        parts = [_array_fingerprints(archive.open(name), path) for name in names]
    # Shorter arrays, such as the names of the classes, do not hold examples.
    longest = max(map(len, parts), default=0)
    return fingerprints.combine(part for part in parts if len(part) == longest)


def _array_fingerprints(file: IO[bytes], path: Path) -> Fingerprints:
    """Return a fingerprint of each row of an open ``.npy`` or IDX file."""
    shape, dtype, fortran_order = _array_header(file, str(path))
    rows = shape[0] if shape else 0
    width = math.prod(shape[1:])

    def stream(values: int) -> Iterator[Array]:
        step = max(1, BLOCK_VALUES // values)
        for start in range(0, rows, step):
            count = min(step, rows - start)
            yield np.frombuffer(file.read(count * values * dtype.itemsize), dtype=np.uint8).reshape(count, -1)

    if dtype.hasobject or not rows * width:
        return np.empty(0, dtype=np.uint32)
    if fortran_order:
        return fingerprints.combine(fingerprints.of_rows(stream(1)) for _ in range(width))
    return fingerprints.of_rows(stream(width))

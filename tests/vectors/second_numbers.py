"""A second reading of `docs/reference/quantization.md`: decodes updates, sums and patches without our code.

Plain Python integers and the standard library, and zstandard for the frames. A float32 product and a float32 sum are
each computed in binary64 and rounded once, which is exact for these: a product of two float32 fits binary64, and a sum
that is rounded twice cannot differ when the wider format has more than twice the bits (Figueroa 1995).
"""

from __future__ import annotations

import hashlib
import struct

import zstandard


def symbols(packed: bytes, peak: int, dimension: int) -> list[int]:
    if peak == 0:
        assert packed == b""
        return [0] * dimension
    if peak > 127:
        planes = ((2 * peak).bit_length() + 7) // 8
        assert len(packed) == planes * dimension
        zigzag = [sum(packed[p * dimension + j] << 8 * p for p in range(planes)) for j in range(dimension)]
        return [z // 2 if z % 2 == 0 else -(z + 1) // 2 for z in zigzag]
    base = 2 * peak + 1
    group = max(m for m in range(1, 9) if base**m <= 256)
    digits = []
    for byte in packed:
        for _ in range(group):
            digits.append(byte % base)
            byte //= base
        assert byte == 0
    assert not any(digits[dimension:])
    assert len(digits) - dimension < group
    return [digit - peak for digit in digits[:dimension]]


def body(data: bytes, dimension: int, meta_words: int) -> tuple[list[int], list[int]]:
    (peak,) = struct.unpack_from("<Q", data)
    content = zstandard.ZstdDecompressor().decompress(data[8:])
    meta = list(struct.unpack_from(f"<{meta_words}Q", content))
    return symbols(content[8 * meta_words :], peak, dimension), meta


def lanes(words: bytes, dimension: int, lane_bits: int, meta_words: int) -> tuple[list[int], list[int]]:
    count = 64 // lane_bits
    n = -(-dimension // count)
    numbers = struct.unpack(f"<{n + meta_words}Q", words)
    values = [0] * (n * count)
    for j, word in enumerate(numbers[:n]):
        for lane in range(count):
            value = word % (1 << lane_bits)
            if value >> (lane_bits - 1):
                value -= 1 << lane_bits
            values[lane * n + j] = value
            word = ((word - value) % (1 << 64)) >> lane_bits
    return values[:dimension], list(numbers[n:])


def _single(value: float) -> float:
    return struct.unpack("<f", struct.pack("<f", value))[0]


def checksum(values: list[int]) -> int:
    total = 0
    for j, value in enumerate(values, start=1):
        r = j * 0x9E3779B97F4A7C15 % 2**64
        r = (r ^ r >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        r = (r ^ r >> 27) * 0x94D049BB133111EB % 2**64
        total += (r ^ r >> 31) * value
    return total % 2**64


def lift(seed: bytes, tensor: int, size: int, slots: list[int]) -> list[int]:
    k = len(slots)
    if k == size:
        return slots
    rows = -(-size // k)
    stream = hashlib.shake_128(b"ff-sketch" + seed + struct.pack("<I", tensor)).digest(4 * rows + (size + 7) // 8)
    offsets, signs = struct.unpack_from(f"<{rows}I", stream), int.from_bytes(stream[4 * rows :], "little")
    return [(-1 if signs >> i & 1 else 1) * slots[(i + offsets[i // k]) % k] for i in range(size)]


def rice(code: bytes, count: int) -> tuple[list[int], bytes]:
    values: list[int] = []
    while size := min(count - len(values), 65_536):
        shift, bits = code[0], "".join(f"{byte:08b}"[::-1] for byte in code[1:])
        highs = bits[shift * size :].split("1")[:size]
        for j, high in enumerate(highs):
            zigzag = (len(high) << shift) + sum(int(bits[plane * size + j]) << plane for plane in range(shift))
            values.append(zigzag // 2 if zigzag % 2 == 0 else -(zigzag + 1) // 2)
        code = code[1 + ((shift + 1) * size + sum(map(len, highs)) + 7) // 8 :]
    return values, code


def patch(base: bytes, tensors: list[tuple[int, int]], data: bytes) -> bytes:
    magic, count, prefix, target = struct.unpack_from("<4sH4s32s", data)
    seed = hashlib.sha256(base).digest()
    assert (magic, count, prefix) == (b"FFP1", len(tensors), seed[:4])
    content = zstandard.ZstdDecompressor().decompress(data[42 + 8 * count :])
    file = bytearray(base)
    for tensor, (offset, size) in enumerate(tensors):
        scale, slots = struct.unpack_from("<fI", data, 42 + 8 * tensor)
        if not scale:
            continue
        values, content = rice(content, slots)
        for i, value in enumerate(lift(seed, tensor, size, values)):
            (weight,) = struct.unpack_from("<f", file, offset + 4 * i)
            struct.pack_into("<f", file, offset + 4 * i, _single(weight + _single(value * scale)))
    assert hashlib.sha256(file).digest() == target
    return bytes(file)


def file_patch(base: bytes, data: bytes) -> bytes:
    magic, start, target = struct.unpack_from("<4s32s32s", data)
    assert (magic, start) == (b"FFP2", hashlib.sha256(base).digest())
    content = zstandard.ZstdDecompressor().decompress(data[68:])
    assert len(content) == len(base)
    file, count = bytearray(base), len(base) // 4
    for j in range(count):
        (word,) = struct.unpack_from("<I", base, 4 * j)
        zigzag = sum(content[plane * count + j] << 8 * plane for plane in range(4))
        moved = zigzag // 2 if zigzag % 2 == 0 else -(zigzag + 1) // 2
        struct.pack_into("<I", file, 4 * j, (word + moved) % 2**32)
    file[4 * count :] = content[4 * count :]
    assert hashlib.sha256(file).digest() == target
    return bytes(file)

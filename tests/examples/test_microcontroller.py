"""Covers `examples/microcontroller`: the follower's checks, its size on a Cortex-M3, and the host program."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.programs import require
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.models.export.inference import make_inference_file
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.wire.envelope import MessageKind, digest, fleet_id
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.micro import encode_extension, split_file
from fleetfed.shared.wire.topics import Broadcast, SiteTopics

EXAMPLE = Path(__file__).parents[2] / "examples" / "microcontroller"
STRICT = ("-std=c99", "-pedantic", "-Wall", "-Wextra", "-Wconversion", "-Werror", f"-I{EXAMPLE}")
RESULTS = re.findall(r"^  FF_([A-Z_]+)", (EXAMPLE / "follower.h").read_text(), re.MULTILINE)
TOPICS = SiteTopics("demo", "_")
PREFIX = "ff1/demo/_/b/"
FLEET = SignedFleet()
# Twelve chunks have indices of two digits. The other file ends at the end of a chunk.
ONE, TWO = random.Random(1).randbytes(11 * 4096 + 7), random.Random(2).randbytes(2 * 4096)

Message = tuple[str, bytes]


def build(main: Path, out: Path, *libraries: str) -> Path:
    require("gcc", *(f"{name}.h" for name in libraries))
    checks = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all")
    linked = [f"-l{name}" for name in libraries]
    subprocess.run(["gcc", *STRICT, *checks, main, EXAMPLE / "follower.c", *linked, "-o", out], check=True)
    return out


@dataclass
class Outcome:
    """The follower's result and its next chunk topic after each message, and the version and its slot at the end."""

    results: list[str]
    wanted: list[str]
    version: int
    file: bytes


@dataclass
class Follower:
    program: Path

    def __call__(
        self,
        *messages: Message,
        prefix: str = PREFIX,
        fleet: str = "demo",
        capacity: int = 65536,
        writable: int = 65536,
    ) -> Outcome:
        settings = (prefix, fleet_id(fleet).hex(), FLEET.authority.public.hex(), str(capacity), str(writable))
        text = "".join(f"{topic} x{payload.hex()}\n" for topic, payload in messages)
        done = subprocess.run([self.program, *settings], input=text, stdout=subprocess.PIPE, text=True, check=True)
        *lines, file = done.stdout.splitlines()
        results, versions, wanted = zip(*map(str.split, lines), strict=True)
        return Outcome([RESULTS[int(each)] for each in results], list(wanted), int(versions[-1]), bytes.fromhex(file))


@pytest.fixture(scope="module")
def follow(tmp_path_factory: pytest.TempPathFactory) -> Follower:
    main = Path(__file__).with_name("follower_driver.c")
    return Follower(build(main, tmp_path_factory.mktemp("follower") / "driver", "sodium"))


def header(
    file: bytes,
    version: int,
    decided: int,
    *,
    signer: Signer = FLEET.coordinator,
    kind: MessageKind = MessageKind.MICRO_RELEASE,
) -> Message:
    extension = encode_extension(version=version, decided=decided)
    signed = signer.sign_raw(kind, file, raw_size=len(file), compressed=False, now=FLEET.now, extension=extension)
    return TOPICS.broadcast(Broadcast.MICRO), signed.header.encode()


def chunks(file: bytes, *, sent: bytes = b"") -> list[Message]:
    return [(TOPICS.micro_chunk(digest(file), index), each) for index, each in enumerate(split_file(sent or file))]


def release(file: bytes, version: int, decided: int) -> list[Message]:
    return [header(file, version, decided), *chunks(file)]


def flipped(data: bytes, bit: int) -> bytes:
    return (int.from_bytes(data, "little") ^ 1 << bit).to_bytes(len(data), "little")


def test_a_release_and_a_rollback_are_installed_chunk_by_chunk(follow: Follower) -> None:
    got = follow(*release(ONE, 5, 100))
    assert got.results == ["DOWNLOADING"] * 12 + ["INSTALLED"]
    assert got.wanted == [*(topic for topic, _ in chunks(ONE)), "-"]
    assert (got.version, got.file) == (5, ONE)
    got = follow(*release(ONE, 5, 100), *release(TWO, 3, 101))
    assert (got.results[-1], got.version, got.file) == ("INSTALLED", 3, TWO)


def test_a_replay_is_rejected_during_a_download_and_after_a_reset(follow: Follower) -> None:
    got = follow(header(TWO, 3, 101), *release(ONE, 5, 100), *chunks(TWO), ("reset", b""), *release(ONE, 5, 100))
    assert [each for each in got.results if each not in ("UNCHANGED", "DOWNLOADING")] == [
        "REPLAYED",
        "INSTALLED",
        "REPLAYED",
    ]
    assert (got.version, got.file) == (3, TWO)


def test_only_this_fleets_coordinator_can_sign_a_release(follow: Follower) -> None:
    signers = [FLEET.signer(role.name.lower(), role) for role in Role if role is not Role.COORDINATOR]
    signers.append(SignedFleet().coordinator)
    got = follow(*(header(TWO, 1, 1, signer=signer) for signer in signers), *chunks(TWO))
    assert (got.results, got.version) == (["WRONG_SIGNER"] * len(signers) + ["UNCHANGED"] * 2, 0)
    topic, forged = header(TWO, 1, 1, signer=SignedFleet().coordinator)
    stolen = forged[:212] + header(TWO, 1, 1)[1][212:]
    assert follow((topic, stolen), header(TWO, 1, 1, kind=MessageKind.MANIFEST)).results == [
        "BAD_SIGNATURE",
        "MALFORMED",
    ]
    assert follow(header(TWO, 1, 1), fleet="other").results == ["WRONG_FLEET"]


def test_every_flipped_bit_and_every_other_length_of_the_header_is_rejected(follow: Follower) -> None:
    topic, good = header(TWO, 1, 1)
    bad = [flipped(good, bit) for bit in range(8 * len(good))]
    bad += [good.ljust(size, b"\0")[:size] for size in range(1, 800) if size != len(good)]
    got = follow(*((topic, each) for each in bad), (topic, good))
    assert set(got.results[:-1]) == {"MALFORMED", "WRONG_FLEET", "WRONG_SIGNER", "BAD_SIGNATURE"}
    assert set(got.wanted[:-1]) == {"-"}
    assert got.results[-1] == "DOWNLOADING"


@pytest.mark.parametrize("sent", [flipped(ONE, 0), flipped(ONE, 8 * len(ONE) - 1), ONE[:-1], ONE + b"\0"], ids=range(4))
def test_a_changed_file_is_rejected_and_downloaded_again(follow: Follower, sent: bytes) -> None:
    messages = [*release(TWO, 1, 1), header(ONE, 2, 2), *chunks(ONE, sent=sent)]
    got = follow(*messages)
    assert (got.results[-1], got.version, got.wanted[-1]) == ("BAD_FILE", 1, chunks(ONE)[0][0])
    got = follow(*messages, *chunks(ONE))
    assert (got.version, got.file) == (2, ONE)


def test_repeated_and_cleared_messages_do_not_disturb_a_download(follow: Follower) -> None:
    first, second = chunks(TWO)
    got = follow(header(TWO, 1, 1), first, first, header(TWO, 1, 1), (second[0], b""), second, header(TWO, 1, 1))
    assert got.results == ["DOWNLOADING"] * 2 + ["UNCHANGED"] * 3 + ["INSTALLED", "UNCHANGED"]
    assert got.file == TWO


def test_later_release_replaces_the_download_in_progress(follow: Follower) -> None:
    begun = release(ONE, 2, 2)[:3]
    assert follow(*begun, *release(TWO, 3, 3)).file == TWO
    got = follow(*release(TWO, 1, 1), *begun, header(TWO, 4, 4), header(ONE, 2, 3))
    assert (got.results[-2:], got.version, got.wanted[-1]) == (["RENEWED", "REPLAYED"], 4, "-")


def test_a_file_that_cannot_be_stored_is_not_installed(follow: Follower) -> None:
    assert follow(*release(TWO, 1, 1), capacity=len(TWO)).version == 1
    assert follow(*release(TWO, 1, 1), capacity=len(TWO) - 1).results == ["TOO_LARGE", "UNCHANGED", "UNCHANGED"]
    got = follow(*release(TWO, 1, 1), writable=4096)
    assert (got.results[-1], got.version) == ("WRITE_FAILED", 0)


def test_custom_topic_prefix_is_accepted_up_to_the_topic_length_limit(follow: Follower) -> None:
    prefix = PREFIX.rjust(209, "p")
    messages = [(topic.replace(PREFIX, prefix), payload) for topic, payload in release(ONE, 1, 1)]
    assert follow(*release(TWO, 2, 2), *messages, prefix=prefix).file == ONE
    with pytest.raises(subprocess.CalledProcessError, match="status 3"):
        follow(*messages, prefix=f"p{prefix}")


@pytest.mark.needs("clang")
def test_the_follower_fits_a_cortex_m3_without_heap_or_c_library(tmp_path: Path) -> None:
    target = ("--target=thumbv7m-none-eabi", "-mcpu=cortex-m3", "-Os", "-ffreestanding", "-fstack-usage")
    out = tmp_path / "follower.o"
    subprocess.run(["clang", *STRICT, *target, "-c", EXAMPLE / "follower.c", "-o", out], check=True)
    flash, data, zeros = map(int, subprocess.check_output(["size", out], text=True).splitlines()[1].split()[:3])
    stack = sum(int(line.split()[1]) for line in out.with_suffix(".su").read_text().splitlines())
    print(f"{flash} bytes of flash, at most {stack} bytes of stack")
    assert 0 < flash <= 20_000
    assert (data, zeros) == (0, 0)
    assert stack <= 1024
    # Compilers call these to copy and clear structures.
    assert all(
        name.startswith("__aeabi_mem") for name in subprocess.check_output(["nm", "-uj", out], text=True).split()
    )


@contextlib.asynccontextmanager
async def started(command: Sequence[str], directory: Path) -> AsyncIterator[asyncio.StreamReader]:
    process = await asyncio.create_subprocess_exec(*command, cwd=directory, stdout=subprocess.PIPE)
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        process.kill()
        await process.communicate()


async def installed(output: asyncio.StreamReader, directory: Path) -> tuple[int, bytes]:
    line = await asyncio.wait_for(output.readline(), PATIENCE)
    found = re.fullmatch(r"version (\d+) is in (\S+)\n", line.decode())
    assert found, line
    return int(found[1]), (directory / found[2]).read_bytes()


async def export_of(fleet: LocalFleet, version: int) -> bytes:
    name = await fleet.held_by_all(version)
    return make_inference_file((fleet.directory.role(fleet.devices[0]) / f"state/models/{name}.tflite").read_bytes())


@pytest.mark.slow
async def test_the_host_program_follows_a_newer_and_an_older_release_of_a_real_fleet(tmp_path: Path) -> None:
    program = build(EXAMPLE / "host.c", tmp_path / "follow", "sodium", "mosquitto")
    async with prepared(tmp_path / "fleet", devices=2, cohort=2) as fleet:
        fleet.learn_digits()
        fleet.settings.tables["release"] = {"micro": True, "every": 100}
        keyring = fleet.lay_out()
        issued = keyring.issue([NewMember(id="mcu-01", role=MemberRole.VIEWER)], now=unix_ms())
        update_trust(keyring, issued, now=unix_ms())
        layout.write_access_list(fleet.directory, keyring)
        identity = keyring.identity_directory("mcu-01")
        board, new_board = (shutil.copytree(identity / "tls", tmp_path / name) for name in ("board", "new"))
        authority = Identity.load(identity).authority_key.hex()
        command = [
            str(program),
            layout.LOOPBACK_HOST,
            str(fleet.port),
            "mcu-01",
            PREFIX,
            fleet_id("demo").hex(),
            authority,
        ]
        members = [*(gateway.id for gateway in fleet.tree.gateways), *fleet.devices]
        await fleet.start_broker()
        await asyncio.gather(*map(fleet.start_again, (COORDINATOR_ID, *members)))
        await fleet.connect()

        # The first model is untrained, so an operator must name it.
        await fleet.ask(Command.RELEASE_PROMOTE, version=1)
        first = await export_of(fleet, 1)
        async with started(command, board) as output:
            assert await installed(output, board) == (1, first)
            await fleet.begin()
            second = await export_of(fleet, 2)
            assert second != first
            await fleet.ask(Command.RELEASE_PROMOTE, version=2)
            assert await installed(output, board) == (2, second)

            await fleet.disconnect()
            await fleet.kill(COORDINATOR_ID)
            await fleet.kill(BROKER_ID)
            fleet.forget_broker_state()
            await fleet.start_broker()
            await fleet.start_again(COORDINATOR_ID)
            await fleet.connect()
            await fleet.ask(Command.RELEASE_PROMOTE, version=1)
            assert await installed(output, board) == (1, first)
            await fleet.disconnect()

        async with started(command, board) as output:
            assert await installed(output, board) == (1, first)

        # The running coordinator fills a broker that has lost everything.
        await fleet.kill(BROKER_ID)
        fleet.forget_broker_state()
        await fleet.start_broker()
        async with started(command, new_board) as output:
            assert await installed(output, new_board) == (1, first)
        # A member writes its counters when it stops.
        await fleet.fleet.stop()
        for name in members:
            assert not fleet.directory.status(name)["rejected"], name

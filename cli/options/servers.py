"""The options that describe a hub and a coordinator, for `fleetfed init` and `fleetfed invite`."""

from __future__ import annotations

import gzip
import ipaddress
import os
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

import click

from fleetfed.cli.options.common import F, combined
from fleetfed.cli.options.data import encoding_option, processing_option
from fleetfed.cli.options.model_files import batch_size_option, say, warn_of_size
from fleetfed.shared.data.config import DEFAULT_ENCODING, DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import split_address
from fleetfed.shared.node.hub_client import DEFAULT_PORT
from fleetfed.shared.trust.invitation_content import DATA_SUFFIXES

if TYPE_CHECKING:
    from fleetfed.models.assembly.built import BuiltModel

BROKER_PORT: Final = 8883
EXISTING_FILE: Final = click.Path(path_type=Path, dir_okay=False, exists=True)
_PORT_RANGE: Final = click.IntRange(1, 65535)


def host_name(text: str) -> str:
    """Return a host name or an IP address; raise `click.BadParameter` for anything else."""
    # No top-level domain is a number, so such a text is an IP address, or a mistyped one.
    ends_in_number = text.rpartition(".")[2].isdecimal()
    if re.fullmatch(r"[\w-]{1,63}(\.[\w-]{1,63})*", text, re.ASCII) and not ends_in_number:
        return text
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise click.BadParameter(f"{text!r}: expected a host name or an IP address, without a port") from None


def hub_options(*, required: bool) -> Callable[[F], F]:
    """Return the options that describe a hub. With ``required``, the command needs ``--hub``."""
    return combined(
        click.option(
            "--hub",
            "hosts",
            type=host_name,
            multiple=True,
            required=required,
            metavar="HOST",
            help="Name or address by which members reach the hub. Repeat it to add names to its certificates.",
        ),
        click.option(
            "--port", type=_PORT_RANGE, default=DEFAULT_PORT, show_default=True, help="Port of the enrollment service."
        ),
        click.option(
            "--broker-port", type=_PORT_RANGE, default=BROKER_PORT, show_default=True, help="Port of the broker."
        ),
        click.option(
            "--existing-broker",
            "broker",
            default="",
            metavar="HOST[:PORT]",
            help="Use this existing broker instead of the hub's.",
        ),
    )


coordinator_options = combined(
    click.option(
        "--model",
        required=True,
        help="First model: a .keras or .tflite file, a .toml file with channels, or a built-in one like digits.",
    ),
    batch_size_option,
    click.option("--validation", type=EXISTING_FILE, help="Examples on which the coordinator evaluates every version."),
    encoding_option,
    processing_option,
)


def broker_address(text: str, port: int) -> tuple[str, int]:
    """Parse ``HOST[:PORT]``, which may be empty."""
    host, port = split_address(text, port) if text else ("", port)
    return host and host_name(host), port


def read_inputs(
    model: str,
    validation: Path | None,
    *,
    batch_size: int | None = None,
    device_data: Path | None = None,
    encoding: str = "",
    processing: str = "",
) -> dict[str, bytes]:
    """Return a coordinator's files by name, the model first.

    ``device_data`` is the training data of a device on this machine. It is read only to warn of its scale.
    A validation table in another ``encoding`` is converted to UTF-8. With ``processing``, the result has
    the processed examples, so that no code travels.

    Raises:
        ConfigError: The model cannot be read or built.
    """
    from fleetfed.models.assembly.built import scaling_advice
    from fleetfed.models.loader import SourceKind, load_and_report, source_kind
    from fleetfed.sdk.data.datasets import read_whole
    from fleetfed.sdk.data.sources import DataSource
    from fleetfed.sdk.models import targets_of
    from fleetfed.shared.data.dataset import complete_inputs

    reading = DataConfig(encoding=encoding or DEFAULT_ENCODING, processing=processing)
    data = None if validation is None else DataSource(replace(reading, path=validation))
    built = load_and_report(model, say, keeps_model=True, targets=lambda: targets_of(data), batch_size=batch_size)
    if data and source_kind(model) in (SourceKind.KERAS, SourceKind.ORDINARY_TFLITE):
        built = replace(built, card=complete_inputs(built.card, data.config))
    warn_of_size(built.card)
    advice = scaling_advice(built.card)
    if advice:
        click.echo(f"Note: {advice}", err=True)
    else:
        _warn_of_raw_data(model, built, [replace(reading, path=path) for path in (validation, device_data) if path])
    files = {f"model{built.card.suffix}": built.data, "model.card": built.card.encode()}
    if validation is not None and processing:
        with TemporaryDirectory() as directory:
            processed = Path(directory, "validation.npz")
            read_whole(validation, built.card, reading, []).save(processed)
            files[processed.name] = processed.read_bytes()
    elif validation is not None:
        suffixes = [suffix.lower() for suffix in validation.suffixes if suffix.lower() in DATA_SUFFIXES]
        files[f"validation{''.join(suffixes)}"] = _in_utf8(validation, encoding)
    return files


def _in_utf8(path: Path, encoding: str) -> bytes:
    from fleetfed.shared.data.formats.errors import data_errors
    from fleetfed.shared.data.text.lines import read_blocks

    if not encoding or path.suffix.lower() in (".npz", ".npy", ".parquet"):
        return path.read_bytes()
    with data_errors(path):
        text = "".join(read_blocks(path, encoding)).encode()
    return gzip.compress(text, mtime=0) if path.suffix.lower() == ".gz" else text


def _warn_of_raw_data(source: str, model: BuiltModel, configs: list[DataConfig]) -> None:
    """Warn if `simulate` would standardize this model. A fleet that does not exist yet has no statistics for that."""
    from fleetfed.models.loader import SourceKind, source_kind
    from fleetfed.sdk.checks import standardize
    from fleetfed.sdk.checks.prepare import sample_examples
    from fleetfed.sdk.data.sources import DataSource

    reason = "this command does not have the devices' statistics"
    examples = sample_examples(list(map(DataSource, configs)), model)
    if warning := standardize.raw_data_warning(model, examples, reason):
        say(f"Warning: {warning}")
    elif not examples and source_kind(source) is SourceKind.KERAS and standardize.is_sensitive_to_scale(model):
        say(
            f"Note: {source} gets no standardization, because {reason}. If it takes inputs or regression targets far "
            "from 1 and does not scale them, pass the file from `fleetfed simulate --out` instead"
        )


def require_new(path: Path, option: str) -> Path:
    """Return ``path``; raise `ConfigError` if it exists or cannot be created."""
    if path.exists():
        raise ConfigError(f"{path} already exists, and is never overwritten. Choose a different {option}")
    parent = next(ancestor for ancestor in path.absolute().parents if ancestor.exists())
    if not parent.is_dir() or not os.access(parent, os.W_OK):
        raise ConfigError(f"cannot write to {parent}. Choose a different {option}")
    return path

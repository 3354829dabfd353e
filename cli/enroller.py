"""`fleetfed enroller`: the commands that run on the hub, in the enrollment service's directory."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.options.common import directory_option
from fleetfed.cloud_coordinator.authority.enrollment.config import ENROLL_CONFIG_FILE, BrokerFiles, load
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.system.logs import LOG_FORMATS
from fleetfed.shared.trust import certificates
from fleetfed.shared.wire.enrollment import MAX_REQUEST_BYTES


@click.group(name="enroller", epilog=output.example("fleetfed enroller sign d-07.request --out d-07.answer"))
def enroller_() -> None:
    """Run and maintain the hub's enrollment service.

    Run these commands on the hub, in the service's account.
    """


_dir_option = directory_option("/var/lib/fleetfed/enroller", "Directory of the service.")


def _open(directory: Path) -> closing[Enroller]:
    """Open the service in a directory, for a ``with`` block."""
    return closing(Enroller(load(directory)))


@enroller_.command(epilog=output.example("fleetfed enroller run"))
@click.option(
    "--log-format", type=click.Choice(LOG_FORMATS), help="Log format.  [default: from the configuration file]"
)
@_dir_option
def run(directory: Path, log_format: str | None) -> None:
    """Run the enrollment service over HTTPS.

    Stop it with SIGTERM or Ctrl-C.
    """
    from fleetfed.cloud_coordinator.authority.enrollment.service import EnrollService
    from fleetfed.shared.node.service import run_program
    from fleetfed.shared.system.logs import configure_logging

    config = load(directory)
    configure_logging("enroll", log_format=log_format or config.log_format)
    with closing(Enroller(config)) as enroller:
        run_program(config.state, lambda: EnrollService(enroller, config))


@enroller_.command(epilog=output.example("fleetfed enroller sign d-07.request --out d-07.answer"))
@click.argument("request", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.option(
    "--out", type=click.Path(path_type=Path, dir_okay=False), required=True, help="Output file for the response."
)
@_dir_option
@output.json_option
def sign(request: Path, out: Path, directory: Path, as_json: bool) -> None:
    """Process a request file from a device that cannot reach the service."""
    from fleetfed.shared.trust.enrollment import ANSWER_SEAL

    with request.open("rb") as file:
        data = file.read(MAX_REQUEST_BYTES + 1)
    with _open(directory) as enroller:
        try:
            answer = enroller.answer(data, now=unix_ms())
        except RemoteProtocolError as error:
            raise click.ClickException(f"rejected: {error}") from error
        body = ANSWER_SEAL.open(answer).body
        device = certificates.verify(body.certificate, enroller.identity.key.public)
    write_atomic(out, answer)
    if as_json:
        output.print_json(
            {"id": device.id, "owner": device.owner, "site": device.site, "spent": body.spent, "out": out}
        )
        return
    print(
        f"Wrote {out} for {device.id} (owner {device.owner}, site {device.site}). On the device, join again with "
        f"--response {out.name}"
    )


@enroller_.command(epilog=output.example("fleetfed enroller files --out /etc/mosquitto/fleetfed"))
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Output directory.  [default: from enroll.toml]",
)
@click.option("--listed", is_flag=True, help="List every device in the access list.")
@_dir_option
@output.json_option
def files(out: Path | None, listed: bool, directory: Path, as_json: bool) -> None:
    """Write an existing broker's access list, TLS authorities and TLS revocation lists."""
    from fleetfed.cloud_coordinator.authority.enrollment.broker_files import write_broker_files

    with _open(directory) as enroller:
        broker_files = enroller.settings.broker
        if out is not None:
            broker_files = BrokerFiles(
                out=out, listed=listed, topic_prefix=broker_files.topic_prefix if broker_files else ""
            )
        if broker_files is None:
            raise ConfigError(f"{directory / ENROLL_CONFIG_FILE} has no [broker] table. Add one, or specify --out DIR.")
        out_dir = write_broker_files(enroller, broker_files, now=unix_ms())
    if as_json:
        output.print_json({"files": sorted(out_dir.iterdir())})
        return
    for path in sorted(out_dir.iterdir()):
        print(path)

"""`fleetfed coordinator`: set up and run the coordinator."""

from __future__ import annotations

import json
import tomllib
from functools import cache, partial
from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.recovery import backup, catch_up, claim_store, config_option, restore
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.system.logs import LOG_FORMATS, LOG_LEVELS
from fleetfed.shared.system.on_demand import DEFAULT_WAIT_FOR_SERVICES_SECONDS, WAIT_HELP

_SECURE_MODE_TOML = """\
mode = "secure"                # secure aggregation; "plain" needs a policy that allows it, and no key below
minimum_cohort = {cohort:<13} # minimum devices per site in a secure sum; not below the policy"""
_PLAIN_MODE_TOML = 'mode = "plain"                 # updates are not masked, until the policy requires it'
CONFIG_TEMPLATE = """\
# Configuration of the FleetFed coordinator. Relative paths are resolved against this file's directory.
# Commented-out lines show the default or an example.

identity = {identity}        # made by `fleetfed keys init` or `keys issue`
state = "state"                # the database, model files and status.json
# autostart = false            # true: start rounds without waiting for `fleetfed round start`
# log_level = "info"

[broker]
host = {host}
port = {port}
{prefixes}
# Published as version 1 if there is no model yet; `fleetfed model build` makes both files.
[model]
file = {model}               # the .card file must be in the same directory

# Validation set for every version; without it the devices' held-out examples are used.
# [validation]
# path = "validation.npz"

[rounds]
rounds = 20                    # number of new versions; 0 for no limit
# target = 0.95                # stop at this accuracy
# interval = 0.0               # seconds between rounds
# quorum_fraction = 0.8        # fraction of the expected devices that closes a gateway's round
# quorum_minimum = 1           # minimum number of devices for a new version
deadline = 600.0               # seconds until gateways close a round

[rounds.selection]
# fraction = 1.0               # fraction of the devices in each round
# labels = {{ ward = "3" }}      # only devices with these labels

[rounds.aggregation]
# weight_cap = 1000            # most examples that count toward a device's weight; 1 for equal weights
{aggregation}
# update_bytes = 40_000        # size limit of a masked update and of a patch; 0 turns the count sketch off

[rounds.training]
# epochs = 2                   # passes over a device's data; `fleetfed model check` prints the model's defaults
# optimizer = "sgd"            # by its Keras name
# learning_rate = 0.05         # or a schedule by round: {{ 1 = 0.05, 80 = 0.01 }}
# momentum = 0.9
# proximal = 0.0               # FedProx
# keep_state = true            # devices keep their optimizer's state; needs same_work = false in the policy

# [optimizer]
# name = "fedavg"              # server optimizer; the default is "nesterov", except where momentum can harm

# [clips]
# bits = 8                     # bits per coordinate of an update; default: as many as the last step needed
# [patch]
# bits = 16                    # bits per weight in a model patch; default: chosen for each tensor
# [monitoring]
# listen = "127.0.0.1:9464"    # /metrics, /healthz and /readyz for Prometheus; default: none
# [storage]
# database = "postgresql+psycopg://fleetfed@db/fleetfed"   # default: SQLite in the state directory
"""


@click.group(
    epilog=output.example("fleetfed coordinator init --broker-host mqtt.example.org", "fleetfed coordinator run")
)
def coordinator() -> None:
    """Set up and run the coordinator."""


for _command in (backup, restore, catch_up, claim_store):
    coordinator.add_command(_command)


@coordinator.command(
    epilog=output.example("fleetfed coordinator init --broker-host mqtt.example.org --model digits.tflite")
)
@config_option
@click.option(
    "--identity",
    default="keys/identities/coordinator",
    show_default=True,
    help="Identity directory of the coordinator.",
)
@click.option("--broker-host", "host", default="localhost", show_default=True, help="Name or address of the broker.")
@click.option(
    "--broker-port", "port", type=click.IntRange(1, 65535), default=8883, show_default=True, help="Port of the broker."
)
@click.option("--topic-prefix", default="", help="Prefix for the fleet's topics on a shared broker.")
@click.option("--client-id-prefix", default="", help="Prefix for client IDs on a shared broker.")
@click.option("--model", default="models/digits.tflite", show_default=True, help="Initial model.")
@output.json_option
def init(
    config_path: Path,
    identity: str,
    host: str,
    port: int,
    topic_prefix: str,
    client_id_prefix: str,
    model: str,
    as_json: bool,
) -> None:
    """Create a commented coordinator.toml and a matching operator.toml."""
    from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
    from fleetfed.shared import config
    from fleetfed.shared.mqtt.config import check_prefix

    operator = config_path.with_name("operator.toml")
    if config_path.exists():
        raise CommandFailedError(f"{config_path} already exists and will not be overwritten")
    aggregation = _aggregation_toml(config_path.parent / identity)
    prefixes = ""
    for setting, prefix in (("topic_prefix", topic_prefix), ("client_id_prefix", client_id_prefix)):
        check_prefix(prefix, setting)
        prefixes += f'{setting} = "{prefix}"\n' if prefix else ""
    # JSON strings are valid TOML strings.
    quoted = partial(json.dumps, ensure_ascii=False)
    text = CONFIG_TEMPLATE.format(
        identity=quoted(identity),
        host=quoted(host),
        port=port,
        prefixes=prefixes,
        model=quoted(model),
        aggregation=aggregation,
    )
    config.build(CoordinatorConfig, tomllib.loads(text), where=str(config_path), base=config_path.parent)
    config_path.parent.mkdir(parents=True, exist_ok=True)
    config_path.write_text(text)
    files = [config_path]
    if not operator.exists():
        member = Path(identity).with_name("operator")
        operator.write_text(
            f"# Used by `fleetfed round`, `model` and `fleet`.\nidentity = {quoted(str(member))}\n\n"
            f"[broker]\nhost = {quoted(host)}\nport = {port}\n{prefixes}"
        )
        files.append(operator)
    if as_json:
        output.print_json({"files": files})
        return
    for path in files:
        print(path)
    print(f"\nNext: edit {config_path}, then: fleetfed coordinator run --config {config_path}")


def _aggregation_toml(identity: Path) -> str:
    """Return the settings that meet the policy in an identity directory; the defaults if there is none yet."""
    from fleetfed.shared.trust import files, policy
    from fleetfed.shared.trust.identity import Identity
    from fleetfed.shared.wire import codec
    from fleetfed.shared.wire.messages import Mode
    from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, TrustBundle

    if not identity.is_dir():
        return _SECURE_MODE_TOML.format(cohort=policy.DEFAULT_MINIMUM_COHORT)
    text = (
        codec.decode(TrustBundle, Identity.load(identity).bundle, limit=MAX_BUNDLE_BYTES)
        .files[files.POLICY_FILE]
        .decode()
    )
    signed = files.parse_policy(text)
    if Mode.SECURE not in signed.modes:
        return _PLAIN_MODE_TOML
    return _SECURE_MODE_TOML.format(cohort=max(2, signed.minimum_cohort))


@coordinator.command(epilog=output.example("fleetfed coordinator run --config coordinator.toml"))
@config_option
@click.option("--log-level", type=click.Choice(LOG_LEVELS), help="Log level.  [default: from the configuration file]")
@click.option(
    "--log-format", type=click.Choice(LOG_FORMATS), help="Log format.  [default: from the configuration file]"
)
@click.option(
    "--once", is_flag=True, help="Run the rounds that are due, then exit. Intended for timers and batch jobs."
)
@click.option(
    "--wait",
    default=DEFAULT_WAIT_FOR_SERVICES_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help=f"With --once: {WAIT_HELP}.",
)
@click.option("--standby", is_flag=True, help="Wait until no other coordinator uses the PostgreSQL database.")
def run(
    config_path: Path, log_level: str | None, log_format: str | None, once: bool, wait: float, standby: bool
) -> int:
    """Run the coordinator.

    Stop it with SIGTERM or Ctrl-C. On the next start, it resumes where it left off.
    """
    from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
    from fleetfed.cloud_coordinator.coordinator.runtime import Runtime, run_coordinator
    from fleetfed.cloud_coordinator.coordinator.standby import stand_by
    from fleetfed.shared.errors import UnreadableStateError
    from fleetfed.shared.node.waiting import WaitingService
    from fleetfed.shared.system import plugins
    from fleetfed.shared.system.logs import configure_logging
    from fleetfed.shared.trust.certificates import Role
    from fleetfed.shared.trust.identity import Identity

    # Functions named in the settings may be in files in the same directory.
    plugins.search_in(config_path.parent)
    config = CoordinatorConfig.load(config_path)
    configure_logging("coordinator", log_level or config.log_level, log_format=log_format or config.log_format)
    identity = cache(lambda: Identity.load(config.identity, role=Role.COORDINATOR))

    def make_runtime() -> Runtime:
        return Runtime(config, identity=identity()).once(wait if once else None)

    def make_waiting(error: UnreadableStateError) -> WaitingService:
        # A waiting service holds no database lock or connection, so a standby with a newer release can take over.
        return WaitingService(error, identity(), config.state, config.monitoring)

    serve = partial(run_coordinator, config, make_runtime, None if once else make_waiting)
    if standby:
        stand_by(config, serve)
    else:
        serve()
    return 0


@coordinator.command(
    epilog=output.example("fleetfed coordinator status --json", "fleetfed coordinator status --healthy")
)
@config_option
@click.option(
    "--healthy",
    is_flag=True,
    help="Exit with 0 if the coordinator is running and connected. Otherwise, print the reason and exit with 1.",
)
@output.json_option
def status(config_path: Path, healthy: bool, as_json: bool) -> int:
    """Show the coordinator's status file.

    To query a running coordinator, use `fleetfed round status`.
    """
    from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
    from fleetfed.shared.clock import unix_ms
    from fleetfed.shared.system import console, health
    from fleetfed.shared.system.files import reject_root

    reject_root(config_path.absolute().parent, f"use the settings in {config_path}")
    path = CoordinatorConfig.load(config_path).state / "status.json"
    reject_root(path.parent, f"read the status in {path.parent}")
    if healthy:
        return health.report(lambda: health.read(path), now=unix_ms())
    table = health.read(path)
    if as_json:
        output.print_json(table)
        return 0
    console.print_lines(*health.lines(table))
    return 0

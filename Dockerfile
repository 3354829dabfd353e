# FleetFed's images, one target each: gateway, device, coordinator. See docs/how-to/containers.md.
#
#   docker build --target gateway -t fleetfed/gateway .
#
# To add Python packages to the device's or the coordinator's image: --build-arg PACKAGES="torch safetensors"
# Nothing here needs BuildKit. Before a release, `make pin` adds the base image's digest to the next line.
ARG BASE_IMAGE=debian:bookworm-slim

FROM ${BASE_IMAGE} AS runtime
# The root file system may be read-only. The image already contains the bytecode.
ENV PATH=/opt/fleetfed/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
# The health check ignores the uplink, because some platforms restart an unhealthy container.
# Each health check starts Python, which takes seconds on a slow or busy CPU.
HEALTHCHECK --interval=30s --timeout=30s --start-period=60s CMD ["fleetfed", "join", "--alive", "--dir", "/var/lib/fleetfed"]
ENTRYPOINT ["fleetfed"]
# The first start needs FLEETFED_INVITATION: an invitation, or the path of one.
CMD ["join", "--run", "--dir", "/var/lib/fleetfed"]
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates mosquitto python3 python3-pip-whl \
 && rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/* /etc/mosquitto \
 && groupadd --system --gid 10001 fleetfed \
 && useradd --system --uid 10001 --gid 10001 --home-dir /var/lib/fleetfed --no-create-home --shell /usr/sbin/nologin fleetfed \
 && install -d -o fleetfed -g fleetfed -m 0700 /var/lib/fleetfed
COPY deploy/requirements /requirements

# The parts of FleetFed that each role imports. They go into an image last, because they change most often.
FROM runtime AS code
# With OWNER/NAME, messages link to that repository's documentation site.
ARG FLEETFED_REPOSITORY
COPY . /src
RUN sh /requirements/assemble wheel \
 && join="cli/__init__.py cli/__main__.py cli/exits.py cli/join" \
 && sh /requirements/assemble code gateway $join broker gateway shared \
 && sh /requirements/assemble code device $join device shared \
 && sh /requirements/assemble code coordinator broker cli cloud_coordinator gateway models sdk shared

# A site: its gateway, and its broker if the invitation has one.
FROM runtime AS gateway
RUN sh /requirements/assemble packages gateway
VOLUME ["/var/lib/fleetfed"]
USER 10001:10001
COPY --from=code /code/gateway /opt/fleetfed

FROM runtime AS device
ARG PACKAGES
# Mount a volume at `release` to share the model with an application's container. The device's account will own it.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends tpm2-tools mosquitto- \
 && rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/* \
 && cd /var/lib/fleetfed && install -d -o fleetfed -g fleetfed -m 0750 device device/state device/state/release \
 && sh /requirements/assemble packages device
VOLUME ["/var/lib/fleetfed"]
USER 10001:10001
COPY --from=code /code/device /opt/fleetfed

# The coordinator, the hub or the operator's commands.
FROM runtime AS coordinator
ARG PACKAGES
RUN sh /requirements/assemble packages coordinator
VOLUME ["/var/lib/fleetfed"]
USER 10001:10001
COPY --from=code /code/coordinator /opt/fleetfed

# FleetFed's images, one target each: broker, gateway, device, coordinator. See docs/how-to/containers.md.
#
#   docker build --target gateway -t fleetfed/gateway .
#
# To add Python packages to the device's or the coordinator's image: --build-arg PACKAGES="torch safetensors"
# Nothing here needs BuildKit. For releases, pin the base image by digest:
#   --build-arg BASE_IMAGE=debian:bookworm-slim@sha256:…
ARG BASE_IMAGE=debian:bookworm-slim

# --- broker: Debian's Mosquitto; its configuration is rendered by `fleetfed broker render` --------------------------------
FROM ${BASE_IMAGE} AS broker
# Create the account first, so that its UID is stable across builds. It owns the mounted files.
RUN groupadd --system --gid 1883 mosquitto \
 && useradd --system --uid 1883 --gid 1883 --home-dir /var/lib/mosquitto --no-create-home --shell /usr/sbin/nologin mosquitto \
 && apt-get update \
 && apt-get install --yes --no-install-recommends mosquitto \
 && rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/* /etc/mosquitto \
 && install -d -m 0755 /etc/fleetfed
USER 1883:1883
EXPOSE 8883
# 22B3 is 8883 in hex. A probe that connected would log a failed handshake.
HEALTHCHECK --interval=10s --timeout=3s --start-period=5s --retries=3 \
  CMD ["grep", "-qs", ":22B3 0\\{8,32\\}:0000 0A", "/proc/net/tcp", "/proc/net/tcp6"]
ENTRYPOINT ["mosquitto"]
CMD ["-c", "/etc/fleetfed/mosquitto.conf"]

# --- Python runtime ------------------------------------------------------------------------------------------------------
FROM ${BASE_IMAGE} AS runtime
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates python3 \
 && rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/* \
 && groupadd --system --gid 10001 fleetfed \
 && useradd --system --uid 10001 --gid 10001 --home-dir /var/lib/fleetfed --no-create-home --shell /usr/sbin/nologin fleetfed \
 && install -d -o fleetfed -g fleetfed -m 0700 /var/lib/fleetfed \
 && install -d -m 0755 /etc/fleetfed
# The root file system may be read-only. The image already contains the bytecode.
ENV PATH=/opt/fleetfed/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1

# --- build stage ---------------------------------------------------------------------------------------------------------
FROM runtime AS builder
RUN apt-get update \
 && apt-get install --yes --no-install-recommends python3-venv \
 && rm -rf /var/lib/apt/lists/* /var/cache/*
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /src
COPY deploy/requirements/build.txt /requirements/
RUN python3 -m venv /build && /build/bin/pip install --quiet --require-hashes --requirement /requirements/build.txt

FROM builder AS wheel
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY broker broker
COPY cli cli
COPY cloud_coordinator cloud_coordinator
COPY device device
COPY gateway gateway
COPY models models
COPY sdk sdk
COPY shared shared
RUN /build/bin/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir /wheels .

# One environment per role: its listed packages, and the parts of FleetFed that it imports.
FROM builder AS gateway-environment
COPY deploy/requirements/gateway.txt deploy/requirements/assemble /requirements/
RUN sh /requirements/assemble packages gateway
COPY --from=wheel /wheels /wheels
RUN sh /requirements/assemble fleetfed fleetfed-gateway gateway shared

FROM builder AS device-environment
COPY deploy/requirements/device.txt deploy/requirements/assemble /requirements/
ARG PACKAGES
RUN sh /requirements/assemble packages device
COPY --from=wheel /wheels /wheels
RUN sh /requirements/assemble fleetfed fleetfed-device device shared

FROM builder AS coordinator-environment
COPY deploy/requirements/coordinator.txt deploy/requirements/assemble /requirements/
ARG PACKAGES
RUN sh /requirements/assemble packages coordinator
COPY --from=wheel /wheels /wheels
RUN sh /requirements/assemble fleetfed fleetfed broker cli cloud_coordinator models sdk shared

# --- gateway -------------------------------------------------------------------------------------------------------------
FROM runtime AS gateway
COPY --from=gateway-environment /opt/fleetfed /opt/fleetfed
USER 10001:10001
VOLUME ["/var/lib/fleetfed"]
EXPOSE 9465
# Each health check starts Python, which takes seconds on a slow or busy CPU.
HEALTHCHECK --interval=30s --timeout=30s --start-period=30s --retries=3 \
  CMD ["fleetfed-gateway", "status", "--config", "/etc/fleetfed/gateway.toml", "--healthy"]
ENTRYPOINT ["fleetfed-gateway"]
CMD ["run", "--config", "/etc/fleetfed/gateway.toml"]

# --- device --------------------------------------------------------------------------------------------------------------
FROM runtime AS device
RUN apt-get update \
 && apt-get install --yes --no-install-recommends tpm2-tools \
 && rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/*
COPY --from=device-environment /opt/fleetfed /opt/fleetfed
# Mount a volume here to share the model with an application's container. The device's account will own it.
RUN install -d -o fleetfed -g fleetfed -m 0750 /var/lib/fleetfed/release
USER 10001:10001
VOLUME ["/var/lib/fleetfed"]
HEALTHCHECK --interval=60s --timeout=30s --start-period=60s --retries=3 \
  CMD ["fleetfed-device", "status", "--config", "/etc/fleetfed/device.toml", "--healthy"]
ENTRYPOINT ["fleetfed-device"]
CMD ["run", "--config", "/etc/fleetfed/device.toml"]

# --- coordinator: also the operator's commands ---------------------------------------------------------------------------
FROM runtime AS coordinator
COPY --from=coordinator-environment /opt/fleetfed /opt/fleetfed
USER 10001:10001
VOLUME ["/var/lib/fleetfed"]
EXPOSE 9464
HEALTHCHECK --interval=30s --timeout=30s --start-period=30s --retries=3 \
  CMD ["fleetfed", "coordinator", "status", "--config", "/etc/fleetfed/coordinator.toml", "--healthy"]
ENTRYPOINT ["fleetfed"]
CMD ["coordinator", "run", "--config", "/etc/fleetfed/coordinator.toml"]

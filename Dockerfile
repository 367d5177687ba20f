# A minimal image with the warren binary, for gateways, agents and the CLI. See docs/guides/containers.md.
#
#   docker build --tag warren --tag warren:0.1.0 .
#   docker build --tag warren --build-arg PROGRAM=prebuilt .    (uses the output of packaging/image/prebuild in target/image)
#
# The image is built for the host architecture (amd64 or arm64). Building for another --platform requires emulation.
ARG RUST=rust:1.100-bookworm
ARG PROGRAM=built

FROM ${RUST} AS built
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    packaging/image/prebuild /image

FROM scratch AS prebuilt
COPY target/image/ /image/

FROM ${PROGRAM} AS program

FROM scratch
COPY --from=program /image/ /
COPY packaging/image/etc/ /etc/
ENV PATH=/usr/bin TMPDIR=/var/lib/warren WARREN_METRICS=127.0.0.1:9100
USER 65532:65532
# Created after USER, so that new volumes are owned by that user.
WORKDIR /var/lib/warren
VOLUME /var/lib/warren
# 443: gateway. 7400 (optional): direct traffic between the agents in a group.
EXPOSE 443 7400
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD ["warren", "probe"]
ENTRYPOINT ["warren"]
CMD ["agent"]

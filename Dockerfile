# An image with a shell, CA certificates and Python for functions: docker build -t hulse .
# `cargo xtask package` builds a minimal image with the same settings. docs/start/install.md describes both.
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
# The repository is not sent to the build. For `hulse --version`: --build-arg HULSE_COMMIT=$(git rev-parse --short=8 HEAD)
ARG HULSE_COMMIT
RUN cargo build --locked --release --package hulse && install -D target/release/hulse /out/hulse
# hulse-io and hulse-sql run WebAssembly, built-in connectors and SQL. `--build-arg COMPUTE=false` leaves them out.
ARG COMPUTE=true
RUN if [ "$COMPUTE" = true ]; then cd compute \
    && cargo build --locked --release --package hulse-io \
    && cargo build --locked --profile sql --package hulse-sql \
    && cp target/release/hulse-io target/sql/hulse-sql /out/; fi

# `--build-context binaries=DIRECTORY` replaces this stage with a directory of built binaries, and nothing is compiled.
FROM scratch AS binaries
COPY --from=build /out/ /

# Pulsar's client has no build for Python 3.15.
FROM docker.io/library/python:3.14-slim-bookworm AS system
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -r /var/lib/apt/lists/* \
    && pip install --no-cache-dir 'pulsar-client[avro]==3.13.0'

FROM system
# Any user may write to /data, and the server keeps its own directory there private.
# /pulsar is laid out as in Pulsar's image, and the links let `bin/pulsar-admin` be found from the working directory.
RUN groupadd --gid 10000 hulse && useradd --uid 10000 --gid 10000 --home-dir /data hulse \
    && mkdir --parents /pulsar/bin \
    && install --directory --mode 1777 /data /pulsar/data \
    && install --directory --owner hulse --mode 775 /pulsar/conf \
    && for name in standalone broker bookkeeper proxy client; do install --owner hulse --mode 664 /dev/null /pulsar/conf/$name.conf; done \
    && for tool in admin client perf; do ln -s hulse /usr/bin/pulsar-$tool; done \
    && for name in pulsar pulsar-admin pulsar-client pulsar-perf apply-config-from-env.py; do ln -s /bin/hulse /pulsar/bin/$name; done \
    && ln -s /pulsar/bin /pulsar/conf /data/ \
    && chown --no-dereference hulse:hulse /data /data/*
COPY --from=binaries / /usr/bin/

ENV HULSE_CONTAINER_VOLUME=/data
ENV PULSAR_PREFIX_bindAddress=0.0.0.0
ENV PULSAR_PREFIX_advertisedAddress=localhost
USER 10000:10000
WORKDIR /data
VOLUME /data
EXPOSE 6650 8080
ENTRYPOINT ["/bin/hulse"]
CMD ["standalone", "--data-dir", "/data/standalone"]

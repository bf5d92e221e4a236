# Both stages start from this image. A tag can change under its name: docs/security.md has the command that pins its digest.
ARG PYTHON=python:3.14-slim

# Builder: the environment and the build tool from hashed locks, then our own wheel with no further resolving.
FROM ${PYTHON} AS builder
WORKDIR /src
COPY hack/constraints/image.txt hack/constraints/build.txt hack/constraints/
RUN pip install --no-cache-dir --require-hashes --requirement hack/constraints/build.txt \
    && python -m venv --without-pip /opt/trimtab \
    && pip --python /opt/trimtab install --no-cache-dir --require-hashes --requirement hack/constraints/image.txt
COPY pyproject.toml README.md LICENSE NOTICE ./
COPY common common
COPY controller controller
COPY gateway gateway
COPY trimtab trimtab
COPY manifests manifests
COPY policies policies
RUN pip wheel --no-cache-dir --no-deps --no-build-isolation --wheel-dir /wheels . \
    && pip --python /opt/trimtab install --no-cache-dir --no-deps /wheels/*.whl

# The image: the same interpreter path, no compiler, no pip of its own, a user that is a number.
FROM ${PYTHON}
COPY --from=builder /opt/trimtab /opt/trimtab
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 PATH=/opt/trimtab/bin:/usr/local/bin
# glibc keeps what it has freed in pieces, by thread: memory would grow by a tenth in a day of odd answers.
ENV MALLOC_ARENA_MAX=1 MALLOC_MMAP_THRESHOLD_=65536
# Ports default to loopback elsewhere, which a published port would not reach.
ENV IN_TRIMTAB_IMAGE=1
USER 65532:65532
# The controller, and `serve --listen=0.0.0.0:10000`, whose Envoy is in the environment.
EXPOSE 8080 10000
LABEL org.opencontainers.image.title="trimtab" \
      org.opencontainers.image.description="Load balancer and autoscaling controller for AI model servers" \
      org.opencontainers.image.licenses="Apache-2.0"
ENTRYPOINT ["/opt/trimtab/bin/python", "-m", "controller"]
CMD ["run"]

# Build this image with scripts/docker-build, which works with or without an image registry.
# Run it with `docker run pyconsul -server -bootstrap`.
# This file uses only features that the legacy builder supports. BASE_IMAGE needs Python >= 3.11 with venv and pip.
# RUNTIME_IMAGE can be a smaller image with the same interpreter at the same path (scripts/docker-base.sh builds both).
ARG BASE_IMAGE=python:3.13-slim-bookworm
ARG RUNTIME_IMAGE=${BASE_IMAGE}

FROM ${BASE_IMAGE} AS build
ARG PIP_ARGS=""
COPY . /src/
# wheels/ has the wheels that scripts/docker-build downloaded for this interpreter. Without them, pip uses the index.
RUN python3 -m venv /opt/pyconsul \
 && if ls /src/wheels/*.whl >/dev/null 2>&1; then set -- --no-index --find-links=/src/wheels; fi \
 && /opt/pyconsul/bin/pip install --no-cache-dir --no-compile "$@" $PIP_ARGS -c /src/constraints.txt -r /src/requirements.txt \
 && site=$(/opt/pyconsul/bin/python3 -c 'import sysconfig; print(sysconfig.get_paths()["purelib"])') \
 && cp -r /src/pyconsul_agent "$site/" \
 && rm -rf "$site/pyconsul_agent/sim" \
 && printf '#!/opt/pyconsul/bin/python3\nimport sys\nfrom pyconsul_agent.cli.main import main\nsys.exit(main())\n' >/opt/pyconsul/bin/pyconsul \
 && chmod 755 /opt/pyconsul/bin/pyconsul \
 && ln -s pyconsul /opt/pyconsul/bin/consul \
 && install -m 755 /src/docker/pyconsul-init /opt/pyconsul/bin/pyconsul-init \
 && /opt/pyconsul/bin/pip uninstall -y -q setuptools pip \
 && find /opt/pyconsul \( -name '*.pyx' -o -name '*.pxd' -o -name '*.pyi' -o -name '*.c' -o -name '*.h' -o -name '*.cpp' -o -name tests -o -name __pycache__ \) -prune -exec rm -rf {} + \
 && /opt/pyconsul/bin/python3 -m compileall -q /opt/pyconsul/lib

FROM ${RUNTIME_IMAGE}
RUN groupadd --system --gid 850 pyconsul \
 && useradd --system --home-dir /data --no-create-home --uid 850 --gid 850 pyconsul \
 && mkdir -p /data /config /consul/data /consul/config \
 && chown pyconsul:pyconsul /data /config /consul/data /consul/config
COPY --from=build /opt/pyconsul /opt/pyconsul
# Base images have no bytecode for the standard library, and the agent's user cannot write it, so every start and health
# check would recompile it. Importing the modules as root caches their bytecode in the image.
RUN PYTHONDONTWRITEBYTECODE= /opt/pyconsul/bin/python3 -c 'import concurrent.futures.thread, ctypes, secrets, \
encodings.ascii, encodings.idna, http.client, shutil, \
pyconsul_agent.app.process, pyconsul_agent.server.node, pyconsul_agent.server.recovery, \
re2, pyconsul_agent.interfaces.ipc.server, pyconsul_agent.cli.main, pyconsul_agent.cli.commands.agent, pyconsul_agent.cli.commands.healthcheck'
COPY docker/official.json /opt/pyconsul/
COPY docker/start /bin/
# Scripts written for the official image call its entry point by this name.
COPY docker/start /usr/local/bin/docker-entrypoint.sh
COPY docker/check-container /bin/check-http
COPY docker/check-container /bin/check-cmd
COPY docker/probe /opt/pyconsul/fallback/curl
COPY docker/probe /opt/pyconsul/fallback/wget
COPY docker/config/ /config/
ENV PYCONSUL_PRELOAD=0 \
    PATH=/opt/pyconsul/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/pyconsul/fallback \
    PYTHONUNBUFFERED=1 SHELL=/bin/bash PYCONSUL_ADDRESS_FILE=/dev/shm/pyconsul-http
EXPOSE 53 53/udp 8300 8301 8301/udp 8302 8302/udp 8400 8500
# Keep agents that register containers as services from registering other agents.
LABEL SERVICE_IGNORE=true
VOLUME ["/data", "/consul/data"]
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=20s --retries=3 CMD ["pyconsul", "healthcheck"]
ENTRYPOINT ["/bin/start"]
CMD []

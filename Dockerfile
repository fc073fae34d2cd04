# docker build -t pyconsul .                           the image; run it with `docker run pyconsul -server -bootstrap`
# docker build -t pyconsul:consul --target consul .    the same, with the official image's default command and user
#
# BASE_IMAGE is a Debian system with Python 3.15 or newer. This file also works with the legacy builder.
ARG BASE_IMAGE=python:3.15-slim-trixie

FROM ${BASE_IMAGE} AS build
ARG PIP_ARGS=""
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /src
# The dependencies come first, so that a change to the source does not reinstall them.
COPY requirements/build.txt requirements/runtime.txt requirements/
RUN python3 -m venv /opt/build \
 && python3 -m venv --without-pip /opt/pyconsul \
 && /opt/build/bin/pip install $PIP_ARGS --require-hashes -r requirements/build.txt \
 && /opt/build/bin/pip --python /opt/pyconsul/bin/python3 install $PIP_ARGS --require-hashes -r requirements/runtime.txt
COPY pyproject.toml README.md LICENSE ./
COPY pyconsul_agent pyconsul_agent
RUN /opt/build/bin/pip wheel --no-index --no-deps --no-build-isolation --wheel-dir dist . \
 && /opt/build/bin/pip --python /opt/pyconsul/bin/python3 install --no-index dist/*.whl

FROM ${BASE_IMAGE} AS runtime
# The official image has the user `consul` with these IDs, and these tools. BusyBox provides nc, nslookup, ping and ps.
# It also provides `sh`, as in that image. The diversion keeps an upgrade of dash from taking the name back.
# Debian 13 no longer includes adduser, which images that are built on this one may call.
RUN groupadd --system --gid 850 pyconsul \
 && useradd --system --home-dir /data --no-create-home --uid 850 --gid 850 pyconsul \
 && groupadd --non-unique --gid 1000 consul \
 && useradd --system --non-unique --home-dir /consul --no-create-home --uid 100 --gid 1000 consul \
 && install -d -o pyconsul -g pyconsul /data /config \
 && install -d -o pyconsul -g consul -m 775 /consul/data /consul/config \
 && apt-get update \
 && apt-get install -y --no-install-recommends adduser busybox ca-certificates curl dumb-init gosu iptables jq openssl wget \
 && rm -rf /var/lib/apt/lists/* \
 && mkdir /opt/busybox \
 && busybox --install -s /opt/busybox \
 && rm /opt/busybox/nc \
 && dpkg-divert --local --no-rename --add /usr/bin/sh \
 && ln -sf "$(command -v busybox)" /bin/sh \
 && ln -s /usr/sbin/gosu /sbin/su-exec
COPY --from=build /opt/pyconsul /opt/pyconsul
COPY docker /tmp/docker
# `install` sets the modes, which would otherwise depend on the umask of the clone.
RUN cd /tmp/docker \
 && install start /bin/start \
 && install start /usr/local/bin/docker-entrypoint.sh \
 && install check-container /bin/check-http \
 && install check-container /bin/check-cmd \
 && install nc /opt/busybox/ \
 && install pyconsul-init /opt/pyconsul/bin/ \
 && install -m 644 official.json /opt/pyconsul/ \
 && install -m 644 config/pyconsul.json /config/ \
 && ln -s /opt/pyconsul/bin/consul /opt/pyconsul/bin/pyconsul /bin/ \
 && ln -s /opt/pyconsul/bin/consul /usr/local/bin/ \
 && rm -r /tmp/docker
# Base images have no bytecode for the standard library, and the agent's user cannot write it, so every start and health
# check would recompile it. Importing the modules as root caches their bytecode in the image.
RUN PYTHONDONTWRITEBYTECODE= /opt/pyconsul/bin/python3 -c 'import concurrent.futures.thread, ctypes, secrets, \
encodings.ascii, encodings.idna, http.client, shutil, \
pyconsul_agent.cli.container.main, pyconsul_agent.app.process, pyconsul_agent.server.node, pyconsul_agent.server.membership.recovery, \
re2, pyconsul_agent.interfaces.ipc.server, pyconsul_agent.cli.main, pyconsul_agent.cli.commands.agent, pyconsul_agent.cli.commands.healthcheck'
ENV PATH=/opt/pyconsul/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/busybox \
    PYTHONUNBUFFERED=1 SHELL=/bin/bash PYCONSUL_ADDRESS_FILE=/dev/shm/pyconsul-http
EXPOSE 8300 8301 8301/udp 8302 8302/udp 8500
# Keep agents that register containers as services from registering other agents.
LABEL SERVICE_IGNORE=true
VOLUME ["/data", "/consul/data"]
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=20s --retries=3 CMD ["pyconsul", "healthcheck"]
ENTRYPOINT ["/bin/start"]

FROM runtime AS consul
ENV PYCONSUL_RUN_AS=consul
EXPOSE 8600 8600/udp
CMD ["agent", "-dev", "-client", "0.0.0.0"]

# The last stage is the default target.
FROM runtime AS pyconsul
EXPOSE 53 53/udp 8400
CMD []

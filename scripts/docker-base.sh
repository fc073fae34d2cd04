#!/bin/sh
# Build a substitute for the Dockerfile's base image, for a host that cannot reach an image registry.
#
#   scripts/docker-base.sh [--name pyconsul-base] [--suite trixie] [--mirror URL] [--keep DIR] [--force]
#   docker build --build-arg BASE_IMAGE=pyconsul-base:trixie -t pyconsul .
#
# NAME:SUITE is a small Debian system with Python. It already contains the Debian packages and the wheels that the
# Dockerfile installs, so that build needs no network. An image that is up to date is rebuilt only with --force.
# --keep DIR keeps the unpacked system for reuse. Needs root, a running Docker engine, a Debian mirror, the Python
# package index, micromamba and debootstrap, which is installed with apt-get if missing. Takes about a minute.
set -eu
checkout=$(cd "$(dirname "$0")/.." && pwd)
packages=ca-certificates,netbase,tzdata,adduser,busybox,curl,dumb-init,gosu,iptables,jq,openssl,wget

name=pyconsul-base suite=trixie mirror='' keep='' force=''
while [ $# -gt 0 ]; do
    case "$1" in
        --name) name=$2; shift 2 ;;
        --suite) suite=$2; shift 2 ;;
        --mirror) mirror=$2; shift 2 ;;
        --keep) keep=$2; shift 2 ;;
        --force) force=yes; shift ;;
        -h | --help) sed -n '2,/^set -eu/{/^#/p}' "$0"; exit 0 ;;
        *) echo "docker-base: unknown argument $1 (--help shows the usage)" >&2; exit 2 ;;
    esac
done

inputs=$(cd "$checkout" && cat scripts/docker-base.sh scripts/add-python .python-version requirements/runtime.txt \
    requirements/build.txt | cksum | tr ' ' -)
built_from=$(docker image inspect -f '{{index .Config.Labels "pyconsul.inputs"}}' "$name:$suite" 2>/dev/null) || true
if [ -z "$force" ] && [ "$built_from" = "$inputs" ]; then
    echo "docker-base: $name:$suite is up to date"
    exit 0
fi
[ "$(id -u)" = 0 ] || { echo "docker-base: debootstrap needs root" >&2; exit 1; }
docker info >/dev/null 2>&1 || { echo "docker-base: cannot reach a Docker engine (scripts/docker-engine starts one)" >&2; exit 1; }
if ! command -v debootstrap >/dev/null 2>&1; then
    { apt-get update -qq && apt-get install -y -qq --no-install-recommends debootstrap; } >/dev/null 2>&1 \
        || { echo "docker-base: debootstrap is missing and apt-get cannot install it" >&2; exit 1; }
fi

if [ -n "$keep" ]; then
    root=$keep
else
    root=$(mktemp -d "${TMPDIR:-/var/tmp}/pyconsul-base.XXXXXX")
    chmod 755 "$root"
    trap 'rm -rf "$root"' EXIT
    trap 'exit 130' INT TERM
fi
"$checkout/scripts/add-python" "$root"
if [ ! -x "$root/usr/bin/dumb-init" ]; then
    debootstrap --variant=minbase --include="$packages" "$suite" "$root" $mirror \
        >"$root.log" 2>&1 || { tail -n 20 "$root.log" >&2; echo "docker-base: debootstrap failed" >&2; exit 1; }
    rm -f "$root.log"
fi

# Download the wheels for the image's Python, which may differ from the host's.
python=$(cat "$checkout/.python-version") machine=$(uname -m)
rm -rf "$root/opt/wheels"
python3 -m pip download -q --disable-pip-version-check -d "$root/opt/wheels" --python-version "$python" \
    --implementation cp --platform "manylinux_2_28_$machine" --platform "manylinux_2_17_$machine" \
    --platform "manylinux2014_$machine" --only-binary=:all: --require-hashes \
    -r "$checkout/requirements/runtime.txt" -r "$checkout/requirements/build.txt"

# Without sources.list, the Dockerfile's `apt-get update` contacts no mirror.
tar -C "$root" -c --exclude=./etc/apt/sources.list --exclude='./var/cache/*' --exclude='./var/lib/apt/lists/*' \
    --exclude='./var/log/*' --exclude=./usr/share/doc --exclude=./usr/share/man --exclude=./usr/share/info \
    --exclude=./usr/share/locale --exclude=__pycache__ . \
    | docker import --change 'CMD ["python3"]' --change 'ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/opt/wheels' \
        --change "LABEL pyconsul.inputs=$inputs" - "$name:$suite" >/dev/null
echo "docker-base: built $name:$suite"

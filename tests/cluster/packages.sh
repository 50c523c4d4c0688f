#!/bin/sh
# Install what tests/cluster needs, if it is not there: as root on Debian, or on its relatives.
set -u
if found=$(command -v slurmctld) && ! { [ "$found" = /usr/sbin/slurmctld ] && dpkg -s slurm-wlm; }; then
    exit 0  # the tests use the Slurm on PATH
fi >/dev/null 2>&1
packages='slurm-wlm slurm-wlm-basic-plugins munge libpmix2 iproute2 shellcheck'
# shellcheck disable=SC2086
if dpkg -s $packages || [ "$(id -u)" != 0 ] || ! command -v apt-get; then
    exit 0
fi >/dev/null 2>&1
export DEBIAN_FRONTEND=noninteractive
install() {
    timeout 900 apt-get -qq -o Acquire::http::Timeout=30 -o DPkg::Lock::Timeout=300 "$@" >/dev/null
}
install update  # one source that is broken does not matter if the others have what is needed
# shellcheck disable=SC2086
install install --no-install-recommends $packages

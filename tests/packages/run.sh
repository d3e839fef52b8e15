#!/bin/bash
# Tests the archive and the Debian package in minimal Debian systems that run systemd.
# Requires root, debootstrap and systemd-nspawn. Usage: run.sh DIST_DIRECTORY CACHE_DIRECTORY
set -euo pipefail
dist=$(realpath "$1")
cache=$2
scripts=$(dirname "$(realpath "$0")")
mkdir -p "$cache"

for suite in bookworm trixie; do
    echo "== $suite"
    base=$cache/$suite
    root=$cache/root
    rm -rf --one-file-system "$root"
    if [ ! -d "$base" ]; then
        unshare --mount debootstrap --variant=minbase --include=systemd "$suite" "$root" > /dev/null
        # The test has no network, so download the package's one missing dependency now.
        chroot "$root" sh -c 'apt-get -qq update && apt-get -qq install --download-only ca-certificates'
        mv "$root" "$base"
    fi
    cp -a "$base" "$root"
    cat > "$root/etc/systemd/system/package-test.service" << EOF
[Unit]
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
Environment=HOME=/root DEBIAN_FRONTEND=noninteractive
ExecStart=/bin/bash /mnt/scripts/guest.sh
StandardOutput=append:/test.log
EOF
    timeout --kill-after=30 600 systemd-nspawn --quiet --boot --directory="$root" \
        --private-network --register=no --keep-unit --console=passive \
        --rlimit="RLIMIT_NOFILE=$(ulimit -Hn)" \
        --bind-ro="$dist:/mnt/dist" --bind-ro="$scripts:/mnt/scripts" \
        -- systemd.unit=package-test.service > "$cache/console.log" 2>&1 || true
    if [ "$(tail -n 1 "$root/test.log")" != "ok: all" ]; then
        cat "$cache/console.log" "$root/test.log"
        exit 1
    fi
    grep '^ok' "$root/test.log"
    rm -rf --one-file-system "$root"
done

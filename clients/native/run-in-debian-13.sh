#!/bin/sh
# Runs a command in the Debian 13 tree ROOT, which has Swift and a recent Wine. Requires root.
# SHARED and the working directory are visible inside. The mounts end with the command.
#
# Usage: run-in-debian-13.sh ROOT SHARED COMMAND...
exec unshare --mount sh -euc '
  root=$1 shared=$2
  shift 2
  for directory in /proc /dev "$shared" "$PWD"; do
    mkdir -p "$root$directory"
    mount --rbind "$directory" "$root$directory"
  done
  exec chroot "$root" env --chdir="$PWD" "$@"
' sh "$@"

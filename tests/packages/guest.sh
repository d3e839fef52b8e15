#!/bin/bash
# Runs as root inside the Debian system that run.sh boots.
set -Eeuxo pipefail
trap 'journalctl --no-pager --lines=30 --unit="roost*"' ERR

retry() {
    local deadline=$((SECONDS + 120))
    while ((SECONDS < deadline)); do
        "$@" && return
        sleep 1
    done
    return 1
}
not() { if "$@"; then return 1; fi; }
main_pid() { systemctl show --value --property=MainPID roost; }
serves_web_app() {
    exec 3<> "/dev/tcp/127.0.0.1/$1"
    printf 'GET / HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n' >&3
    [[ $(cat <&3) == *'<script'* ]]
}
# The arguments are the command that runs roost.
queue_message() {
    "$@" account add ann --device phone
    "$@" account add bob --device phone
    "$@" send --as ann --to bob 'Good morning'
}
receive_message() { [[ $(timeout 60 "$@" listen --as bob --count 1) == *'Good morning'* ]]; }

(cd /mnt/dist && sha256sum --check --quiet SHA256SUMS)

useradd --create-home user
cd /home/user
as_user=(setpriv --reuid=user --regid=user --clear-groups --reset-env)
"${as_user[@]}" tar -xf /mnt/dist/roost-*-linux.tar.gz
cd roost-*
"${as_user[@]}" ./roost dev > /tmp/dev.log &
retry grep -q 'nodes are ready' /tmp/dev.log
serves_web_app 7701
queue_message "${as_user[@]}" ./roost
receive_message "${as_user[@]}" ./roost
kill $!
wait $!
echo 'ok: the archive runs without root'

cd /root
export ROOST_ADMIN_TOKEN_FILE=/var/lib/roost/admin.token ROOST_SERVER=127.0.0.1:7400
apt-get -qq install /mnt/dist/roost_*.deb
not systemctl is-active roost
not "${as_user[@]}" cat /etc/roost/roost.toml
(. /usr/share/bash-completion/completions/roost && complete -p roost)
# The guest shares the host's disk, which may have less free space than the default reserve.
printf '[storage]\ndisk_reserve_percent = 0 # local change\n' >> /etc/roost/roost.toml
systemctl enable --now roost
retry roost probe delivery
[ "$(stat --format=%U "/proc/$(main_pid)")" = roost ]
serves_web_app 7700
systemctl reload roost
queue_message roost
echo 'ok: install'

(umask 077; roost token > /etc/roost/backup.key)
echo REPOSITORY=/var/backups/roost > /etc/roost/backup.env
roost backup init /var/backups/roost --key-file /etc/roost/backup.key
chown -R roost: /var/backups/roost
systemctl enable --now roost-backup.timer
systemctl start roost-backup
roost backup verify /var/backups/roost --key-file /etc/roost/backup.key
echo 'ok: backup'

# The next version is the same package with a higher version number.
dpkg-deb --raw-extract /mnt/dist/roost_*.deb next
sed -i '/^Version:/s/$/+next/' next/DEBIAN/control
dpkg-deb --build -Znone next /tmp/next.deb
old_pid=$(main_pid)
apt-get -qq install /tmp/next.deb
retry roost probe ready
[ "$(main_pid)" != "$old_pid" ]
systemctl is-enabled roost roost-backup.timer
grep 'local change' /etc/roost/roost.toml
echo 'ok: upgrade'

apt-get -qq remove roost
not systemctl is-active roost roost-backup.timer
[ ! -e /usr/bin/roost ]
[ -e /etc/roost/roost.toml ]
apt-get -qq purge roost
[ ! -e /etc/roost/roost.toml ]
[ -z "$(find /etc/systemd /usr -name '*roost*')" ]
echo 'ok: remove and purge'

apt-get -qq install /tmp/next.deb
systemctl start roost
retry roost probe ready
receive_message roost
systemctl stop roost
echo 'ok: the queued message survived'
echo 'ok: all'

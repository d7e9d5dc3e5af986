# Shared by the probes that run inside the machine that boot.sh boots.
set -eux
PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
cd /package

snapshot() {
    ip -d -o link | grep -v '^[0-9]*: lo' || true
    ip -o -4 address
    ip -o -6 address show scope global
    ip -4 route show table all
    ip -6 route show table all | grep -v fe80 || true
    ip rule
    ip -6 rule
    nft list ruleset
    cat /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
    getent passwd overlay || true
    getent group overlay-admin || true
    getent group overlay-proxy overlay-mesh || true
    find /etc/overlay-proxy /var/lib/overlay-proxy /run/netns/overlay-proxy /run/netns/overlay-mesh 2>/dev/null || true
    find /usr/local /etc/overlay /etc/sysctl.d /etc/sysusers.d /etc/systemd /var/lib/overlay /run/overlay 2>/dev/null | sort
}

wait_active() {
    for _ in $(seq 100); do
        ! systemctl is-active --quiet overlayd || ! overlayctl status >/dev/null 2>&1 || return 0
        sleep 0.1
    done
    systemctl status --no-pager overlayd
    exit 1
}

# Repeats a command until it succeeds, for up to a minute.
soon() {
    latest=$(($(date +%s) + 60))
    while [ "$(date +%s)" -lt $latest ]; do
        ! eval "$1" >/dev/null 2>&1 || return 0
        sleep 0.2
    done
    journalctl --no-pager --lines 20 --unit 'overlay-proxy*' --unit 'overlay-mesh*'
    systemctl status --no-pager 'overlay-proxy*' 'overlay-mesh*' || true
    overlayctl status
    exit 1
}

# Runs the first line of a guide that begins with these words, as it stands there. Arguments: PAGE WORDS.
documented() {
    line=$(grep -m 1 "^$2" "/package/guide/$1")
    eval "$line"
}
sudo() {
    "$@"
}

# `!` would not end the script.
fails() {
    if "$@"; then exit 1; fi
}

# Without a configuration it waits for init or join, and touches nothing.
standby() {
    for _ in $(seq 100); do
        code=0
        overlayctl status >/dev/null 2>&1 || code=$?
        [ $code != 8 ] || return 0
        sleep 0.1
    done
    exit 1
}

configure() {
    cat >/etc/overlay/overlayd.toml <<'CONFIG'
[node]
name = "h1"
prefixes = ["10.42.1.0/24", "fd42:0:0:1::/64"]
[overlay]
cluster = "probe"
pool = ["10.42.0.0/16", "fd42::/48"]
CONFIG
}

# Own user, exactly three capabilities (12, 13 and 39), filtered system calls, no new privileges.
confined() {
    main=$(systemctl show --property=MainPID --value overlayd)
    test "$(stat -c %U "/proc/$main")" = overlay
    for set in Prm Eff Bnd Amb; do grep -q "^Cap$set:.0000008000003000$" "/proc/$main/status"; done
    grep -q '^Seccomp:.2$' "/proc/$main/status"
    grep -q '^NoNewPrivs:.1$' "/proc/$main/status"
    test "$(stat -c '%U %a' /run/overlay/overlayd.sock)" = 'overlay 660'
    # For `wg`, and for the log of flows.
    test "$(stat -c '%U %a' /run/wireguard/overlay0.sock)" = 'overlay 600'
    # Whoever may write there is told the keys that `wg` sets: not the group `overlay`, which may only look.
    test "$(stat -c '%U %G %a' /run/wireguard)" = 'overlay root 775'
    fails setpriv --reuid=nobody --regid=overlay --clear-groups touch /run/wireguard/probe
    fails setpriv --reuid=nobody --regid=overlay --clear-groups rm -f /run/wireguard/overlay0.sock
    test "$(stat -c '%U %a' /var/log/overlay)" = 'overlay 750'
}

# Members of `overlay` may look, and those who are in `overlay-admin` too may change.
groups_work() {
    useradd --no-create-home --no-user-group --groups overlay ann
    runuser -u ann -- overlayctl status
    fails runuser -u ann -- overlayctl config reload
    usermod --append --groups overlay-admin ann
    runuser -u ann -- overlayctl config reload
    userdel ann
}

# Starts systemd-networkd with a file that matches the link `uplink` and, by accident, all of ours.
start_networkd() {
    mkdir -p /run/systemd/network /run/systemd/system/systemd-networkd.service.d
    printf '[Match]\nName=uplink ov*\n[Network]\nConfigureWithoutCarrier=yes\nLinkLocalAddressing=no\nAddress=192.0.2.1/24\n' \
        >/run/systemd/network/10-netplan-all.network
    # No udev runs here, and networkd waits for it unless /sys is read-only.
    printf '[Service]\nReadOnlyPaths=/sys\n' >/run/systemd/system/systemd-networkd.service.d/sys.conf
    systemctl daemon-reload
    ip link del uplink 2>/dev/null || true
    ip link add uplink type bridge
    systemctl restart systemd-networkd
    for _ in $(seq 600); do
        ! grep -qx ADMIN_STATE=configured "/run/systemd/netif/links/$(cat /sys/class/net/uplink/ifindex)" || return 0
        sleep 0.1
    done
    exit 1
}

# With a running daemon and containers: the installed files keep networkd away from what is ours, also while the daemon is stopped.
lives_with_networkd() {
    ours() {
        for family in -4 -6; do
            ip $family rule
            ip $family route show table all proto 99 | sed 's/ linkdown//'
        done
        ip -o address show overlay0 scope global
    }
    systemctl stop overlayd
    ours >/tmp/ours
    start_networkd
    ours | diff /tmp/ours -
    ping -c 1 -W 2 10.42.1.5
    systemctl start overlayd
    wait_active
    (overlayctl doctor || true) | grep 'systemd-networkd leaves'
}

stop_networkd() {
    systemctl stop systemd-networkd.socket systemd-networkd
    ip link del uplink
}

# Installs the packages that were fetched for this machine, and starts none of their services.
install_fetched() {
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
    set -- "$1"/*.deb
    [ ! -e "$1" ] || DEBIAN_FRONTEND=noninteractive dpkg --force-confold --force-depends --no-triggers -i "$@" >/dev/null
    DEBIAN_FRONTEND=noninteractive dpkg --configure --pending >/dev/null
    rm /usr/sbin/policy-rc.d
}

# Waits for a file that another machine makes, and gives up when one of them has ended.
await() {
    until [ -e "$1" ]; do
        [ ! -e /package/ended ] || [ -e "$1" ] || exit 1
        sleep 0.5
    done
} 2>/dev/null

ip link set lo up

# Ends a probe. An ERROR in the daemon's journal fails it, unless the line has one of the given texts.
passed() {
    journalctl --boot --quiet --output cat SYSLOG_IDENTIFIER=overlayd >/tmp/journal
    grep -q 'is up' /tmp/journal
    journalctl --boot --quiet --output cat --priority err SYSLOG_IDENTIFIER=overlayd >/tmp/errors
    for expected; do
        grep -vF "$expected" /tmp/errors >/tmp/others || true
        mv /tmp/others /tmp/errors
    done
    fails grep . /tmp/errors
    set +x
    echo PASSED
    exit
}

#!/bin/sh
# The steps of kinds.rs that run on a machine. Arguments: KIND, and a function below.
kind=$1
export PATH=/usr/local/bin:$PATH DEBIAN_FRONTEND=noninteractive
engine=docker
[ "$kind" != podman ] || engine=podman

apt_get() { apt-get -qq -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"; }

eventually() {
    for _ in $(seq 90); do
        "$@" >/dev/null 2>&1 && return
        sleep 1
    done
    "$@" || { overlayctl status; return 1; }
}

# The ending of the package that this kind installs.
ending() {
    case $kind in rhel | openrc) echo .tar.gz ;; *) echo .deb ;; esac
}

# Each of these is followed by a reboot.
prepare() { "prepare_$kind"; }

# A snap has its own mounts, its own containerd, and its files elsewhere.
prepare_snap() {
    home=/var/snap/docker/current
    mkdir -p $home/config $home/run /etc/systemd/system/docker.service.d
    echo '{}' >$home/config/daemon.json
    systemctl --quiet disable containerd
    systemctl --quiet mask containerd
    cat >/etc/systemd/system/docker.service.d/snap.conf <<END
[Service]
PrivateMounts=yes
ExecStart=
ExecStart=/usr/sbin/dockerd -H fd:// --exec-root=/run/snap.docker --pidfile=$home/run/docker.pid --config-file=$home/config/daemon.json
END
}

prepare_userns() {
    useradd --system dockremap
    echo dockremap:200000:65536 | tee -a /etc/subuid >>/etc/subgid
    mkdir -p /etc/docker
    echo '{ "userns-remap": "dockremap" }' >/etc/docker/daemon.json
}

prepare_swarm() {
    docker swarm init --advertise-addr "$(ip -o -4 address show eth0 | awk -F '[ /]+' '{ print $4 }')"
}

# Fedora and RHEL do not start the unit that mends podman's rules after a reload.
prepare_podman() {
    apt_get purge docker.io docker-cli docker-compose containerd
    apt_get install podman netavark aardvark-dns nftables
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
    apt_get install firewalld libpam-systemd
    rm /usr/sbin/policy-rc.d
    systemctl --quiet mask netavark-firewalld-reload.service
    systemctl --quiet enable podman-restart.service
}

# The rules of Oracle Cloud's images.
prepare_reject() {
    apt_get install iptables-persistent
    cat >/etc/iptables/rules.v4 <<END
*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p icmp -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -p tcp -m state --state NEW -m tcp --dport 22 -j ACCEPT
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-A FORWARD -j REJECT --reject-with icmp-host-prohibited
COMMIT
END
    : >/etc/iptables/rules.v6
}

prepare_rhel() {
    rm /etc/debian_version
    sed -i 's|secure_path=.*|secure_path = /sbin:/bin:/usr/sbin:/usr/bin|' /etc/sudoers
}

# The machine boots into a user namespace, and has no capability outside it. Its network card is a macvlan.
prepare_lxc() {
    {
        ip -o -4 address show eth0 | awk '{ print "address add", $4, "dev eth0" }'
        ip -4 route | grep -v 'proto kernel' | sort -r | sort -s -k1,1 | sed 's/^/route add /'
    } >/etc/lxc-network
    cat >/sbin/inner-init <<'END'
#!/bin/sh -e
until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
ip -batch /etc/lxc-network
mount -t proc proc /proc
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
# Allowed only if it is read-only from the start, which util-linux makes it in a second step.
busybox mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount --make-rshared /
exec env container=lxc /lib/systemd/systemd --system --show-status=no
END
    cat >/sbin/other-init <<'END'
#!/bin/sh -e
ip address flush dev eth0
unshare --map-users=0:0:65536 --map-groups=0:0:65536 --net --mount --pid --uts --ipc --cgroup --fork /sbin/inner-init &
while [ "$(readlink /proc/$!/ns/net)" = "$(readlink /proc/1/ns/net)" ]; do sleep 0.1; done
ip link add lxc0 link eth0 type macvlan mode passthru
ip link set lxc0 netns $! name eth0
wait
END
    chmod +x /sbin/inner-init /sbin/other-init
}

prepare_openrc() {
    apt_get install openrc
    # The machine's file systems and network are there before its first process.
    rm -f /etc/runlevels/sysinit/* /etc/runlevels/off/*
    # Limits and cgroup hierarchies belong to the real host.
    sed -i -e 's/ulimit .*/:/' -e '/^\s*cgroupfs_mount$/d' /etc/init.d/docker
    cat >/etc/init.d/machine <<'END'
#!/sbin/openrc-run
start() { :; }
depend() { provide mountkernfs mountall mountall-bootclean mountnfs mountnfs-bootclean networking umountfs umountnfs sendsigs hwclock; }
END
    printf '#!/sbin/openrc-run\ndepend() { after "*"; }\nstart() { touch /run/booted; }\n' >/etc/init.d/booted
    cat >/sbin/other-init <<'END'
#!/bin/sh -e
rm -f /usr/bin/systemctl /usr/bin/systemd-sysusers /usr/bin/journalctl
mkdir /sys/fs/cgroup/init.scope /dev/pts /dev/shm
echo 1 >/sys/fs/cgroup/init.scope/cgroup.procs
mount -t devpts -o newinstance,ptmxmode=0666 devpts /dev/pts
ln -s /proc/self/fd /dev/fd
ip link set lo up
busybox syslogd -O /var/log/messages
sysctl -q --system 2>/dev/null || true
exec openrc-init
END
    chmod +x /etc/init.d/machine /etc/init.d/booted /sbin/other-init
    for service in machine booted; do rc-update add $service default; done
}

start_own_containers() {
    eventually $engine info
    mkdir -p /srv/image/bin /srv/image/tmp
    cp /usr/bin/busybox /srv/image/bin
    for program in sh httpd; do ln -s busybox /srv/image/bin/$program; done
    tar -C /srv/image -c . | $engine import - busybox
    $engine network create own
    for name in shop till; do serve $name own; done
    own_containers_work
}

serve() { # serve NAME NETWORK OPTION...
    name=$1 network=$2
    shift 2
    $engine run -d --restart always --stop-timeout 0 --cap-add NET_RAW --name "$name" --network "$network" "$@" \
        busybox sh -c 'echo hello >/tmp/index.html && httpd -f -h /tmp'
}

own_containers_work() {
    eventually $engine exec till busybox wget -T 3 -qO- http://shop
    eventually $engine exec till busybox ping -c 1 -W 3 192.0.2.3
}

create_network() {
    if [ $engine = podman ]; then podman network create -d overlayd "$1"; else docker network create -d overlayd --ipam-driver overlayd "$1"; fi
}

unpack_and_install() {
    mkdir "$1.d"
    tar -C "$1.d" --strip-components=1 -xf "$1"
    "$1.d/install"
    rm -r "$1" "$1.d"
}

install_package() { # install_package DEB TARBALL
    apt_get install nftables
    if [ "$(ending)" = .deb ]; then apt_get install "$1"; else unpack_and_install "$2"; fi
}

install_new() { install_package /home/admin/*.deb /srv/new.tar.gz; }

run_old_release() {
    install_package /srv/old.deb /srv/old.tar.gz
    overlayctl plugin $engine install
    overlayctl version >/srv/version-before
    overlayctl init prod --pool 10.42.0.0/16
    run_early
}

run_early() {
    create_network early
    serve early early
}

upgrade() {
    grep -qF " $(cat /srv/old-version)" /srv/version-before
    install_new >/srv/installed
    grep 'has taken over' /srv/installed || { cat /srv/installed; return 1; }
}

# podman's counterpart of README's compose file.
run_site() {
    create_network hello_default
    serve hello-web hello_default --expose 80 --label overlay.service.host=hello.example.com
}

run_caller() {
    create_network early
    serve caller early
    touch /srv/has-caller
}

verify() {
    own_containers_work
    # The container `early` is on the other host.
    [ ! -e /srv/has-caller ] || eventually $engine exec caller busybox wget -T 3 -qO- http://early
    eventually overlayctl status --check
    ! overlayctl version | grep -F " $(cat /srv/old-version)" || return 1
    [ "$(ps -o user= -C overlayd)" = overlay ]
    [ -z "$($engine ps -aq --filter name=selftest; $engine images -q '*selftest*'; $engine network ls -q --filter name=selftest)" ]
    [ "$kind" != swarm ] || docker node ls
}

# OpenRC must follow a take-over, start a daemon that was killed, and leave nothing behind.
finish() {
    [ "$kind" = openrc ] || return 0
    supervisor=$(cat /run/openrc/options/overlayd/child_pid)
    overlayctl upgrade | grep 'has taken over'
    proxy=$(pgrep -x overlay-proxy)
    rc-service overlay-proxy reload
    eventually sh -c "! kill -0 $proxy"
    verify
    [ "$(cat /run/openrc/options/overlayd/child_pid)" = "$supervisor" ]
    grep -q '^CapEff:.*0000008000003000' "/proc/$(pgrep -x overlayd)/status"
    grep -q 'overlayd: ' /var/log/messages

    kill -KILL "$(pgrep -x overlayd)"
    verify

    docker rm -f early hello-web-1
    /usr/local/lib/overlayd/install --uninstall
    eventually sh -c '! pgrep -l overlay'
    [ -z "$(find /etc/init.d /etc/runlevels -name 'overlay*')" ]
}

"$2"

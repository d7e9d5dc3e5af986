#!/bin/sh
# The steps of a lived-in host. Arguments: ENGINE FIREWALL PROJECTS, and a function below.
engine=$1 firewall=$2 projects=$3
export DEBIAN_FRONTEND=noninteractive

apt_get() { apt-get -qq -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"; }

# A reboot follows.
prepare() {
    dpkg -s nftables >/dev/null 2>&1 || apt_get -o Dpkg::Options::=--force-confold install nftables
    chain=FORWARD
    case $engine in
        docker) chain=DOCKER-USER ;;
        none) systemctl --quiet mask docker.service docker.socket containerd ;;
        podman)
            apt_get purge docker.io docker-cli docker-compose containerd
            apt_get install podman netavark aardvark-dns
            systemctl --quiet enable podman-restart.service
            ;;
    esac
    case $firewall in
        ufw) systemctl --quiet enable ufw; ufw allow 22/tcp; ufw --force enable ;;
        firewalld)
            printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
            apt_get install firewalld libpam-systemd
            rm /usr/sbin/policy-rc.d
            sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=loose/' /etc/firewalld/firewalld.conf
            ;;
    esac

    # Docker's documented way to restrict published ports.
    rule='-i eth0 -p tcp ! -s 192.0.2.4 -m conntrack --ctorigdstport 5441:5442 -j DROP'
    cat >/usr/local/sbin/own-rules <<END
#!/bin/sh -e
[ $chain = FORWARD ] || printf '*filter\\n:$chain - [0:0]\\nCOMMIT\\n' | iptables-restore --noflush
iptables -C $chain $rule 2>/dev/null || iptables -A $chain $rule
END
    chmod +x /usr/local/sbin/own-rules
    cat >/etc/systemd/system/own.service <<END
[Unit]
After=ufw.service firewalld.service
Before=docker.service overlayd.service podman-restart.service
[Service]
Type=forking
ExecStartPre=/usr/local/sbin/own-rules
ExecStart=/usr/bin/busybox httpd -p 7000
[Install]
WantedBy=multi-user.target
END
    systemctl --quiet enable own.service
}

serve() { # serve NAME NETWORK OPTION...
    name=$1 network=$2
    shift 2
    if [ $engine = none ]; then
        ip netns add "$name"
        overlayctl endpoint add --netns "$name" --network "$network"
        for port in 80 5432; do ip netns exec "$name" busybox httpd -p $port </dev/null >/dev/null 2>&1; done
    else
        $engine run -d --restart always --stop-timeout 0 --name "$name" --network "$network" "$@" \
            busybox sh -c 'httpd -p 5432; httpd -f -p 80'
    fi
}

start_bridge_projects() {
    [ $engine != none ] || return 0
    mkdir -p /srv/own-image/bin
    cp /usr/bin/busybox /srv/own-image/bin
    for program in sh httpd; do ln -s busybox /srv/own-image/bin/$program; done
    tar -C /srv/own-image -c . | $engine import - busybox

    $engine network create --ipv6 --subnet 172.30.1.0/24 --subnet fd30:1::/64 bridge1
    serve bridge1 bridge1 -p 8001:80 -p 5441:5432
    $engine network create --internal --subnet 172.30.2.0/24 internal
    serve internal internal
    for number in $(seq 3 "$projects"); do
        $engine network create --subnet "172.30.$number.0/24" "bridge$number"
        serve "bridge$number" "bridge$number"
    done
}

# The first project is in the cluster's default network. Without an engine, this is repeated after each boot.
start_overlay_projects() {
    for number in $(seq "$projects"); do
        name=overlay$number
        options=
        [ "$number" != 1 ] || options='-o network=default'
        # shellcheck disable=SC2086
        case $engine in
            docker) docker network create -d overlayd --ipam-driver overlayd --ipv6 $options "$name" ;;
            podman) podman network create -d overlayd $options "$name" ;;
            none) overlayctl network add "$name" ;;
        esac
        [ "$number" = 1 ] || serve "$name" "$name"
    done
    if [ $engine != none ]; then
        serve overlay1 overlay1 -p 8080:80 -p 5442:5432
        return
    fi
    serve overlay1 default
    overlayctl nat add 8080 overlay1:80
    overlayctl nat add 5442 overlay1:5432
}

# Prints the name, the network namespace and the addresses of each container and interface.
places() {
    addresses() { "$@" scope global | awk '{ sub("/.*", "", $4); printf " %s", $4 }'; }
    for link in eth0 eth1 overlay0; do
        [ ! -e /sys/class/net/$link ] || echo "host-$link -$(addresses ip -o address show dev $link)"
    done
    if [ $engine = none ]; then
        for name in $(ls /run/netns 2>/dev/null); do echo "$name /run/netns/$name"; done
    else
        # shellcheck disable=SC2046
        $engine inspect -f '{{.Name}} /proc/{{.State.Pid}}/ns/net' $($engine ps -q) | sed 's|^/||'
    fi | while read -r name namespace; do
        echo "$name $namespace$(addresses nsenter --net="$namespace" ip -o address show)"
    done
}

restart_engine() {
    case $engine in
        docker) systemctl restart docker ;;
        podman) podman restart --all ;;
    esac
}

reload_firewall() {
    case $firewall in
        ufw) ufw reload ;;
        firewalld)
            firewall-cmd --reload
            [ $engine != podman ] || podman network reload --all
            ;;
    esac
    /usr/local/sbin/own-rules
}

remove() {
    for number in $(seq "$projects"); do
        if [ $engine = none ]; then
            ip netns del "overlay$number"
        else
            $engine rm -f "overlay$number"
            $engine network rm "overlay$number"
        fi
    done
    apt_get remove overlayd
}

"$4"

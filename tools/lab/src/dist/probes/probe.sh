# Run as root inside the machine that boot.sh boots: install, use, crash, uninstall, compare. Prints PASSED at the end.
. /package/parts.sh

snapshot >/tmp/before
start_networkd
# Something that the network has to wait for is named before the wait.
mkdir -p /run/systemd/system/network-online.target.wants
printf '[Unit]\nBefore=network-online.target\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\n' \
    >/run/systemd/system/slow-link.service
ln -s ../slow-link.service /run/systemd/system/network-online.target.wants/
systemctl daemon-reload
./install | tee /tmp/said
grep -q 'overlayd starts after slow-link.service' /tmp/said
grep -q 'systemctl restart systemd-networkd' /tmp/said
standby
runuser -u overlay -- overlayctl key generate --out /var/lib/overlay/identity.key
configure
systemctl restart overlayd
confined
(overlayctl doctor || true) | grep 'systemd-networkd has not read'
# It has taken overlay0 meanwhile.
systemctl restart systemd-networkd
ip address flush dev overlay0 to 192.0.2.0/24

ip netns add one
ip netns add two
overlayctl endpoint add --netns one
overlayctl endpoint add --netns two
ip netns exec one ping -c 1 -W 2 10.42.1.1
ip netns exec one ping -c 1 -W 2 10.42.1.5
ip netns exec one ping -c 1 -W 2 fd42:0:0:1::5
systemctl restart overlayd
wait_active
ip netns exec one ping -c 1 -W 2 10.42.1.5
test "$(systemctl show --property=RestartUSec --value overlayd)" = 100ms
kill -9 "$(systemctl show --property=MainPID --value overlayd)"
sleep 0.2
wait_active
ip netns exec one ping -c 1 -W 2 fd42:0:0:1::5
lives_with_networkd
# An upgrade is a take-over, and systemd follows it.
./install >/tmp/said
fails grep 'starts after' /tmp/said
grep -q 'has taken over' /tmp/said
overlayctl version | grep -q ", process $(systemctl show --property=MainPID --value overlayd), "
test "$(systemctl show --property=NRestarts --value overlayd)" = 0
confined
(overlayctl doctor || true) | grep 'systemd-networkd leaves'
stop_networkd

# A successor would inherit the old unit's sandbox.
mkdir /run/systemd/system/overlayd.service.d
printf '[Service]\nNice=1\n' >/run/systemd/system/overlayd.service.d/nice.conf
documented operations.md 'sudo overlayctl upgrade' | grep 'because its unit has changed'
test "$(cut -d' ' -f19 "/proc/$(systemctl show --property=MainPID --value overlayd)/stat")" = 1

# A reload fails on a bad file, and so does a start; status names the line both times.
cp /etc/overlay/overlayd.toml /tmp/good.toml
echo 'puddle = 1' >>/etc/overlay/overlayd.toml
fails systemctl reload overlayd
overlayctl status --problems | grep puddle
fails systemctl restart overlayd
(overlayctl status 2>&1 || true) | grep puddle
cp /tmp/good.toml /etc/overlay/overlayd.toml
systemctl restart overlayd
wait_active
systemctl reload overlayd

# A stop leaves the host its containers; only the command clears it.
fails overlayctl plumbing remove
systemctl stop overlayd
ping -c 1 -W 2 10.42.1.5
fails runuser -u nobody -- overlayctl plumbing remove
overlayctl plumbing remove
test -z "$(nft list ruleset)"
fails ip link show overlay0
systemctl start overlayd
wait_active
ip netns exec one ping -c 1 -W 2 10.42.1.5

# The Docker plugin: systemd holds its socket and starts it, and it reaches the daemon.
plugin() {
    curl -s --max-time 5 --unix-socket /run/docker/plugins/overlayd.sock -d "$2" "http://plugin/$1"
}
fails plugin Plugin.Activate ''
overlayctl plugin docker install
if ! plugin Plugin.Activate '' >/tmp/answer; then
    systemctl status overlay-docker overlay-docker.socket --no-pager
    false
fi
grep -q IpamDriver /tmp/answer
fails test -e /etc/docker/daemon.json
overlayctl plugin docker install --dns
grep -q '"10.42.1.1"' /etc/docker/daemon.json
plugin IpamDriver.RequestPool '{"AddressSpace":"overlayd"}' | grep -q '"Pool":"10.42.1.0/24"'
main=$(systemctl show --property=MainPID --value overlay-docker)
grep -q '^Seccomp:.2$' "/proc/$main/status"
# NET_BIND_SERVICE, NET_ADMIN, NET_RAW, SYS_PTRACE and SYS_ADMIN.
grep -q '^CapBnd:.0000000000283400$' "/proc/$main/status"
overlayctl plugin docker remove
fails test -e /etc/docker/daemon.json
fails plugin Plugin.Activate ''

# The proxy: a definition starts it, a reload replaces it, and it gives its ports back.
proxy() { systemctl show --property=MainPID --value overlay-proxy; }
overlayctl site add old.example.com --set redirect.host=new.example.com
overlayctl proxy add edge --hosts h1
soon "curl -si -m 5 -H 'Host: old.example.com' http://127.0.0.1/ | grep 'location: http://new.example.com/'"
soon 'overlayctl proxy list | grep running'
main=$(proxy)
test "$(stat -c %U "/proc/$main")" = overlay-proxy
for set in Prm Eff Bnd Amb; do grep -q "^Cap$set:.0000000000000000$" "/proc/$main/status"; done
grep -q '^Seccomp:.2$' "/proc/$main/status"
test "$(readlink "/proc/$main/ns/net")" != "$(readlink /proc/self/ns/net)"
(setpriv --reuid=overlay-proxy --regid=overlay --clear-groups overlayctl status 2>&1 || true) | grep 'only watch its tables'
systemctl reload overlay-proxy
soon "test \$(proxy) != $main && ! test -e /proc/$main"
test "$(systemctl show --property=NRestarts --value overlay-proxy)" = 0
main=$(proxy)
systemctl restart overlayd
wait_active
test "$(proxy)" = "$main"
kill -9 "$main"
curl -si -m 50 -H 'Host: old.example.com' http://127.0.0.1/ | grep 302
overlayctl proxy rm edge
soon '! test -e /run/netns/overlay-proxy && ! systemctl is-active overlay-proxy.socket'
overlayctl proxy add edge --hosts h1
soon 'systemctl is-active overlay-proxy'

# The mesh's proxy: a service starts it, it cannot read the other proxy's keys, and an installation replaces it.
mesh() { systemctl show --property=MainPID --value overlay-mesh; }
fails systemctl is-active overlay-mesh
overlayctl service add api --port 80 --set redirect.host=new.example.com
soon 'overlayctl mesh status | grep running'
api=$(overlayctl service show api | sed -n 's/^  address  *\([0-9.]*\).*/\1/p')
redirects="ip netns exec one curl -si -m 5 http://$api/ | grep 'location: http://new.example.com/'"
soon "$redirects"
main=$(mesh)
test "$(stat -c %U "/proc/$main")" = overlay-mesh
for set in Prm Eff Bnd Amb; do grep -q "^Cap$set:.0000000000000000$" "/proc/$main/status"; done
grep -q '^Seccomp:.2$' "/proc/$main/status"
test "$(stat -L -c %i "/proc/$main/ns/net")" = "$(stat -c %i /run/netns/overlay-mesh)"
test -n "$(ls /var/lib/overlay-proxy)"
test -z "$(ls "/proc/$main/root/var/lib/overlay-proxy")"
(setpriv --reuid=overlay-mesh --regid=overlay --clear-groups overlayctl status 2>&1 || true) | grep 'only watch its tables'
./install
soon "test \$(mesh) != $main && ! test -e /proc/$main"
test "$(systemctl show --property=NRestarts --value overlay-mesh)" = 0
soon "$redirects"
main=$(mesh)
kill -9 "$main"
soon "test \$(mesh) != $main && $redirects"

# Out of service is out of service, also after an upgrade.
systemctl disable --now overlayd
./install
fails systemctl is-active overlayd
systemctl enable --now overlayd
wait_active

# Engines that were told of the plugins are told that they are gone.
overlayctl plugin docker install --dns
overlayctl plugin cni install
test -e /etc/docker/daemon.json
test -e /etc/cni/net.d/10-overlay.conflist
./install
./install --uninstall --purge
fails test -e /etc/docker/daemon.json
fails test -e /etc/cni/net.d/10-overlay.conflist
fails test -e /var/log/overlay
ip netns del one
ip netns del two
snapshot >/tmp/after
diff /tmp/before /tmp/after
passed

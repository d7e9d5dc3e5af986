# Run as root inside the machine that boot.sh boots: the Debian package by dpkg, through install, use, upgrade, removal,
# installation over what was kept, and purge. Prints PASSED at the end.
. /package/parts.sh

# Everything but what dpkg and systemd write for themselves. Owners are numbers, because find would look up each file's names anew.
files() {
    find /etc /usr /var/lib -xdev \( -path /var/lib/dpkg -o -path /var/lib/systemd \) -prune -o -printf '%M %U %G %p\n' |
        grep -v -e ' /etc/[a-z]*-$' -e ' /etc/.pwd.lock$' | sort
    getent passwd
    getent group
}

# A card that listens to router advertisements must go on doing so with forwarding on.
accept_ra() {
    test "$(cat /proc/sys/net/ipv6/conf/card/accept_ra)" = "$1"
}
# udev would replace random addresses, perhaps after the first snapshot.
ip link add card address 02:00:00:00:00:01 type veth peer name other address 02:00:00:00:00:02
accept_ra 1

# Image builders forbid the start of services this way.
printf '#!/bin/sh\n[ ! -e /run/forbidden ] || exit 101\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d

snapshot >/tmp/before
files >/tmp/files-before

# A reboot in the middle of the installation leaves nothing in /run, and somebody installs the package again.
dpkg --unpack overlayd_*.deb
find /run -maxdepth 1 -name 'overlayd*' -delete
touch /run/forbidden
dpkg -i overlayd_*.deb
systemctl is-enabled overlayd
fails systemctl is-active overlayd
rm /run/forbidden
systemctl start overlayd
# A host that is not a member yet forwards nothing.
test "$(cat /proc/sys/net/ipv4/ip_forward)" = 0
accept_ra 1
# The control of the comparisons below.
files >/tmp/files
fails cmp -s /tmp/files-before /tmp/files

standby
runuser -u overlay -- overlayctl key generate --out /var/lib/overlay/identity.key
configure
systemctl restart overlayd
confined
test "$(cat /proc/sys/net/ipv4/ip_forward)" = 2
accept_ra 2
groups_work
ip netns add one
ip netns add two
overlayctl endpoint add --netns one
overlayctl endpoint add --netns two
ip netns exec one ping -c 1 -W 2 10.42.1.5
lives_with_networkd

# The same package once more is an upgrade: the daemon is another, the containers go on.
first=$(systemctl show --property=MainPID --value overlayd)
# A new daemon that fails leaves the old one running, and the package installed.
cp /etc/overlay/overlayd.toml /tmp/good.toml
echo 'puddle = 1' >>/etc/overlay/overlayd.toml
dpkg -i overlayd_*.deb >/tmp/said 2>&1
grep -q 'carries on' /tmp/said
test "$first" = "$(systemctl show --property=MainPID --value overlayd)"
overlayctl status | grep puddle
cp /tmp/good.toml /etc/overlay/overlayd.toml
dpkg -i overlayd_*.deb >/tmp/said
grep -q 'has taken over' /tmp/said
wait_active
test "$first" != "$(systemctl show --property=MainPID --value overlayd)"
ip netns exec one ping -c 1 -W 2 fd42:0:0:1::5
# The upgrade has replaced the files for networkd, which need not read them again.
(overlayctl doctor || true) | grep 'systemd-networkd leaves'
stop_networkd
# No container becomes the host's router.
fails grep -x 2 /proc/sys/net/ipv6/conf/ov??????????/accept_ra
# Out of service is out of service.
systemctl disable --now overlayd
dpkg -i overlayd_*.deb
fails systemctl is-enabled overlayd
fails systemctl is-active overlayd
# Neither the stop nor the upgrade has cleared the host.
ping -c 1 -W 2 10.42.1.5

# Removed: programs, service and everything on the network; configuration and state stay.
dpkg -r overlayd
ip netns del one
ip netns del two
test ! -e /usr/bin/overlayd
fails systemctl is-active overlayd
test -s /etc/overlay/overlayd.toml
test -s /var/lib/overlay/identity.key
getent passwd overlay
accept_ra 1
snapshot | grep -v -e '^overlay:' -e '^overlay-admin:' -e 'overlay-proxy' -e '^overlay-mesh:' -e overlay/ -e '/overlay$' >/tmp/after
diff /tmp/before /tmp/after

# Installed over what was kept, it runs at once.
dpkg -i overlayd_*.deb
wait_active

accept_ra 2

# An issuer's key outlives the purge, where only root finds it.
runuser -u overlay -- cp /var/lib/overlay/identity.key /var/lib/overlay/issuer.a
rm -rf /var/backups/overlayd
dpkg --purge overlayd
test "$(stat -c '%U %a' /var/backups/overlayd)" = 'root 700'
test -s /var/backups/overlayd/*/issuer.a
test -s /var/backups/overlayd/*/identity.key
accept_ra 1
snapshot >/tmp/after
diff /tmp/before /tmp/after
files >/tmp/files-after
diff /tmp/files-before /tmp/files-after
fails dpkg -s overlayd
passed

# Run as root inside the machine that boot.sh boots: the RPM package by rpm, through install, use, upgrade and removal.
# Prints PASSED at the end.
. /package/parts.sh

# This machine's other packages are dpkg's, so rpm does not know that the requirements are met.
rpm() {
    command rpm --dbpath /tmp/rpm "$@"
}
files() {
    find /usr -xdev -path '*overlay*' -printf '%M %u %g %p\n' | sort
}
# As on a system that has rpm.
rm -f /usr/bin/deb-systemd-invoke
snapshot >/tmp/before
files >/tmp/files-before

fails rpm --install overlayd-*.rpm 2>/tmp/said
for wanted in nftables iproute systemd; do grep -q "$wanted.* is needed" /tmp/said; done
rpm --install --nodeps overlayd-*.rpm
rpm --verify --nodeps overlayd
rpm --query --configfiles overlayd | grep -q needrestart
rpm --query --licensefiles overlayd | grep -q CRATES
if ldd /usr/bin/overlayd | grep -q libc.so; then
    rpm --query --requires overlayd | grep -q 'libc.so.6(GLIBC_'
else
    rpm --query --requires overlayd >/tmp/requires
    fails grep libc /tmp/requires
fi
systemctl is-enabled overlayd
standby
runuser -u overlay -- overlayctl key generate --out /var/lib/overlay/identity.key
configure
systemctl restart overlayd
confined
groups_work
ip netns add one
overlayctl endpoint add --netns one
ip netns exec one ping -c 1 -W 2 10.42.1.1

# An upgrade also runs the old package's scriptlets for removal, which must leave the host as it is.
first=$(systemctl show --property=MainPID --value overlayd)
rpm --reinstall --nodeps overlayd-*.rpm
wait_active
test "$first" != "$(systemctl show --property=MainPID --value overlayd)"
systemctl is-enabled overlayd
ip netns exec one ping -c 1 -W 2 10.42.1.1

# Configuration, state and the user stay.
rpm --erase overlayd
ip netns del one
fails systemctl is-active overlayd
test -s /etc/overlay/overlayd.toml
test -s /var/lib/overlay/identity.key
snapshot | grep -v -e '^overlay:' -e '^overlay-admin:' -e 'overlay-proxy' -e '^overlay-mesh:' -e overlay/ -e '/overlay$' | diff /tmp/before -
files | diff /tmp/files-before -
passed

# Run as root inside the machine that boot.sh boots: the guides' commands that install, upgrade and remove each kind of package,
# as they stand there. Prints PASSED at the end.
. /package/parts.sh

install_fetched /package/debs
rm -f /usr/sbin/policy-rc.d
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/yes
printf '[main]\nassumeyes=1\nreleasever=1\n' >/etc/dnf/dnf.conf
version=$(echo overlayd_*.deb | cut -d_ -f2)
sed -i "s/VERSION/$version/g" guide/upgrade.md

daemon() {
    systemctl show --property=MainPID --value overlayd
}

# The daemon waits in standby, and then makes a cluster with one container.
is_installed() {
    standby
    documented install.md 'sudo overlayctl init'
    ip netns add web
    overlayctl endpoint add web
    ping -c 1 -W 2 10.42.0.4
    before=$(daemon)
}

is_upgraded() {
    documented operations.md 'sudo overlayctl wait ready'
    test "$before" != "$(daemon)"
    ping -c 1 -W 2 10.42.0.4
}

is_removed() {
    hash -r
    fails command -v overlayd
    fails ip link show overlay0
    ip netns del web
    test -s /var/lib/overlay/identity.key
    rm -rf /var/lib/overlay/* /etc/overlay/*
}

network() {
    snapshot | sed '/^[01]$/,$d'
}
network >/tmp/before

documented install.md 'sudo apt install'
is_installed
documented upgrade.md 'sudo dpkg -i'
is_upgraded
documented troubleshooting.md 'sudo journalctl' | grep -q 'is up'
documented troubleshooting.md 'sudo overlayctl events --follow' >/tmp/events &
until overlayctl config reload && grep -i reload /tmp/events; do sleep 0.2; done
documented install.md 'sudo apt remove'
is_removed
dpkg --purge overlayd

documented install.md 'tar xzf'
is_installed
documented upgrade.md 'sudo ./overlayd-'
is_upgraded
# Clearing the host by hand removes whatever may exist, so some of its commands fail.
sed -n '/^systemctl disable/,/^```/p' guide/firewalls.md | sed '$d' >/tmp/by-hand
sh -x /tmp/by-hand || true
network | diff /tmp/before -
documented install.md 'sudo /usr/local/lib/overlayd/install'
is_removed

documented install.md 'tar xzf' >/tmp/said
grep 'overlayctl setup' /tmp/said
standby
/usr/local/lib/overlayd/install --uninstall --purge
hash -r

# This machine's other packages are dpkg's. An empty package tells dnf of them.
rm -f /usr/bin/deb-systemd-invoke
{
    printf 'Name: host\nVersion: 1\nRelease: 1\nSummary: The host\nLicense: MIT\n'
    rpm --query --requires --package overlayd-*.rpm | grep -v '^rpmlib' | sed 's/^(//; s/ or .*//; s/^/Provides: /'
    printf '%%description\nThe host.\n%%files\n'
} >/tmp/host.spec
rpmbuild -bb --define '_rpmdir /tmp/host' /tmp/host.spec
dnf install /tmp/host/*/host-*.rpm
documented install.md 'sudo dnf install'
is_installed
# There is no newer version here, so this changes nothing. The guide has `reinstall` for that case.
documented upgrade.md 'sudo dnf install'
dnf reinstall ./overlayd-*.rpm
is_upgraded
documented install.md 'sudo dnf remove'
is_removed
passed

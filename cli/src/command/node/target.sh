#!/bin/sh
# The steps of `overlayctl node add` that run as root on the new host. Arguments: a function below, and its own.
# The files `package` and `token` lie beside this script.
umask 022
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH LC_ALL=C
# needrestart would restart other services, perhaps Docker.
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
unset OVERLAY_SOCKET
work=$(dirname -- "$0")
state=/var/lib/overlay
timed_out=7
not_member=8

have() { command -v "$1" >/dev/null 2>&1; }

fail() {
    echo "$*"
    exit 1
}

# The tarball may be installed under any prefix.
daemon=$(systemctl show --property=ExecStart overlayd.service 2>/dev/null | sed -n 's/.*{ path=\([^;]*\) ;.*/\1/p')
[ -n "$daemon" ] || daemon=$(sed -n 's|^prefix=\(.*\)|\1/bin/overlayd|p' /etc/init.d/overlayd 2>/dev/null)
case $daemon in
    */bin/overlayd) prefix=${daemon%/bin/overlayd} PATH=${daemon%/*}:$PATH ;;
    *) prefix=/usr/local ;;
esac

has_systemd() { [ -d /run/systemd/system ]; }

missing_tools() {
    have nft || printf 'nftables '
    have ip || if have dnf; then printf iproute; else printf iproute2; fi
}

dpkg_state() { dpkg-query --show --showformat='${db:Status-Status}' overlayd 2>/dev/null; }

survey() { # survey PATH_OF_KUBERNETES...
    for path; do [ ! -e "$path" ] || echo "kubernetes=$path"; done
    echo "architecture=$(uname -m)"
    echo "hostname=$(uname -n)"
    echo "missing=$(missing_tools)"
    if has_systemd || [ -e /run/openrc/softlevel ]; then echo supported=yes; fi
    # The Debian package needs systemd.
    if has_systemd && [ -e /etc/debian_version ] && have apt-get; then echo apt=yes; fi
    if have dockerd; then echo docker=yes; fi
    if firewall-cmd --state >/dev/null 2>&1; then echo firewalld=yes; fi
    if ls $state/membership.* >/dev/null 2>&1; then echo membership=yes; fi
    echo "identity=$(overlayctl key public $state/identity.key 2>/dev/null)"

    # An installation that was cut short has no version, and so is repeated.
    version=$(overlayctl --version 2>/dev/null | cut -d' ' -f2)
    case $(dpkg_state) in
        installed | triggers-*) echo format=deb ;;
        unpacked | half-*) echo format=deb && version= ;;
        *)
            if rpm --quiet --query overlayd 2>/dev/null; then
                echo format=rpm
            elif [ -e "$prefix/lib/overlayd/manifest" ]; then
                echo format=tar
                [ ! -e "$prefix/lib/overlayd/manifest.new" ] || version=
            elif ! systemctl --quiet is-active overlayd.service; then
                version=
            fi
            ;;
    esac
    echo "version=$version"
}

apt_install() {
    set -- --quiet --yes --no-remove -o DPkg::Lock::Timeout=300 -o Dpkg::Options::=--force-confold install "$@"
    # A new host often has no lists of packages, or old ones.
    apt-get "$@" >/dev/null 2>&1 && return
    apt-get -qq update >/dev/null 2>&1
    apt-get "$@"
}

install_packages() {
    if have dnf; then
        dnf --assumeyes install "$@"
    elif have zypper; then
        zypper --non-interactive install --allow-unsigned-rpm "$@"
    elif have apt-get; then
        apt_install "$@"
    elif have apk; then
        apk add "$@"
    elif have pacman; then
        pacman --sync --noconfirm --needed "$@"
    else
        fail "no known package manager can install $*"
    fi
}

expect() { # expect FOUND WANTED
    [ "$1" = "$2" ] || fail "the package is \`$1\`, and this host needs \`$2\`"
}

install_deb() {
    expect "$(dpkg-deb --show --showformat='${Package} ${Version} ${Architecture}' "$1")" "overlayd $2 $(dpkg --print-architecture)"
    # apt refuses to work after dpkg was interrupted.
    case $(dpkg_state) in unpacked | half-*) dpkg --configure --pending --force-confold ;; esac
    apt_install --reinstall "$1"
}

install_rpm() {
    expect "$(rpm --query --package --queryformat '%{NAME} %{VERSION} %{ARCH}' "$1")" "overlayd $2 $(uname -m)"
    install_packages "$1"
}

install_tar() {
    tar --no-same-owner --strip-components=1 -xzf "$1" || exit
    # This finds another architecture, or a C library that is too old, before anything is installed.
    for program in overlayd overlay-proxy overlayctl; do
        said=$(bin/$program --version 2>&1) || fail "$program does not run on this host: $said"
    done
    expect "$(echo "$said" | cut -d' ' -f1,2)" "overlayctl $2"

    tools=$(missing_tools)
    # shellcheck disable=SC2086
    [ -z "$tools" ] || install_packages $tools || exit
    sh ./install --prefix "$prefix"
}

install_release() { # install_release FORMAT VERSION
    # Programs often may not run in /tmp.
    stage=$(mktemp -d /usr/local/.overlayd.XXXXXX) || exit
    trap 'rm -rf "$stage"' EXIT
    # apt reads the file as a user of its own.
    chmod 0755 "$stage" && cd "$stage" && cat "$work/package" >"overlayd.$1" || exit
    "install_$1" "$stage/overlayd.$1" "$2"
}

start_daemon() {
    if has_systemd; then
        systemctl --quiet enable --now overlayd.service
    else
        rc-update add overlayd default && rc-service overlayd start
    fi
}

retire_identity() {
    [ ! -e $state/identity.key ] || mv -f $state/identity.key $state/identity.key.old
}

# The daemon answers as a member for a moment longer.
leave_cluster() {
    overlayctl leave "$@" || return
    for _ in $(seq 30); do
        overlayctl status >/dev/null 2>&1
        [ $? != $not_member ] || return 0
        sleep 1
    done
    return 1
}

# On a host that is not a member, `setup` would create a cluster.
complete_member() {
    overlayctl --json status >/dev/null && overlayctl --json setup "$@"
}

# A host that was admitted but gets no packets through leaves again, even if nobody is connected any more.
join_cluster() {
    { rm -f "$work/token" && overlayctl --json setup --join - "$@"; } <"$work/token"
    code=$?
    if [ $code = $timed_out ] && ! overlayctl --json status 2>&1 | grep -q '"data": "up"'; then
        leave_cluster --keep-identity >/dev/null 2>&1
    fi
    return $code
}

# A step of an earlier attempt may still be running.
if have flock && [ -d /run ]; then
    umask 077
    exec 9>/run/overlay-node-add.lock
    umask 022
    flock 9
fi

# The output is held back, so that a lost connection cannot stop a step halfway.
trap '' HUP
output=$("$@" 2>&1 </dev/null 9>&-)
code=$?
printf '\n%s\n' "$output"
exit $code

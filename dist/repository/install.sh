#!/bin/sh
# Installs overlayd @VERSION@: picks the package for this host, and checks its signature before it changes anything.
# With apt or dnf it also adds the repository, so that updates come with the host's others.
set -eu
umask 022

url='@URL@'
version='@VERSION@'

public_key() {
    cat <<'END'
@KEY@
END
}

have() { command -v "$1" >/dev/null 2>&1; }

refuse() {
    printf 'error: overlayd was not installed, and nothing was changed\nwhy: %s\nnext: %s\n' "$1" "$2" >&2
    exit 1
}

fetch() { # fetch PATH
    if have curl; then curl -fsSL -o "${1##*/}" "$url/$1"; else wget -q -O "${1##*/}" "$url/$1"; fi ||
        refuse "$url/$1 cannot be fetched" "check the network, and that curl or wget is installed"
}

is_signed() { # is_signed FILE
    public_key | sed -e '1,/^$/d' -e '/^[=-]/d' | base64 -d >key.gpg
    if have gpgv; then
        gpgv --homedir . --keyring ./key.gpg "$1.asc" "$1"
    elif have sqv; then
        sqv --keyring key.gpg --signature-file "$1.asc" "$1"
    else
        refuse "no program can check its signature" "install gpgv or gnupg"
    fi >/dev/null
}

choose_file() {
    machine=$(uname -m)
    case $machine in
        x86_64) debian_name=amd64 ;;
        aarch64) debian_name=arm64 ;;
        *) refuse "there is no package for $machine" "build it from the source" ;;
    esac
    # The packages need systemd, and cannot replace an installation from the tarball.
    file=overlayd-$version-$machine.tar.gz
    [ -d /run/systemd/system ] && [ ! -e /usr/local/lib/overlayd/manifest ] || return 0
    if [ -e /etc/debian_version ] && have apt-get; then
        file=deb/overlayd_${version}_$debian_name.deb
    elif have dnf; then
        file=rpm/overlayd-$version-1.$machine.rpm
    fi
}

install_deb() {
    mkdir -p /etc/apt/keyrings
    public_key >/etc/apt/keyrings/overlayd.asc
    echo "deb [signed-by=/etc/apt/keyrings/overlayd.asc] $url/deb ./" >/etc/apt/sources.list.d/overlayd.list
    # Another source may be broken.
    apt-get -qq update || true
    DEBIAN_FRONTEND=noninteractive apt-get -y --no-remove -o Dpkg::Options::=--force-confold install "./$1"
}

install_rpm() {
    mkdir -p /etc/pki/rpm-gpg /etc/yum.repos.d
    public_key >/etc/pki/rpm-gpg/RPM-GPG-KEY-overlayd
    printf '%s\n' '[overlayd]' name=overlayd "baseurl=$url/rpm" gpgcheck=1 repo_gpgcheck=1 \
        gpgkey=file:///etc/pki/rpm-gpg/RPM-GPG-KEY-overlayd >/etc/yum.repos.d/overlayd.repo
    rpm --import /etc/pki/rpm-gpg/RPM-GPG-KEY-overlayd
    dnf -y install "./$1"
}

main() {
    [ "$(id -u)" = 0 ] || refuse "this is not run as root" "run it with sudo"
    choose_file
    name=${file##*/}

    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    # apt reads the package as a user of its own.
    chmod 0755 "$work"
    cd "$work"
    for path in SHA256SUMS SHA256SUMS.asc "$file"; do fetch "$path"; done
    tampered="fetch this script again; if that does not help, tell the publisher"
    is_signed SHA256SUMS || refuse "SHA256SUMS does not have the publisher's signature" "$tampered"
    grep -qxF "$(sha256sum "$name" | cut -c -64)  $file" SHA256SUMS || refuse "$name differs from its signed checksum" "$tampered"

    case $name in
        *.deb) install_deb "$name" ;;
        *.rpm) install_rpm "$name" ;;
        *) tar --no-same-owner -xzf "$name" && sh "${name%.tar.gz}/install" ;;
    esac
}

# A download that is cut short runs nothing.
main </dev/null

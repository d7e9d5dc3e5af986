#!/bin/sh
# The steps of updates.rs. Arguments: a function below, and its own.
export PATH=/usr/local/bin:$PATH DEBIAN_FRONTEND=noninteractive
url=http://127.0.0.1:8000/site

empty_rpm() { # empty_rpm NAME DIRECTORY [LINE]
    printf '%s\n' "Name: $1" 'Version: 0.0.1' 'Release: 1' 'Summary: -' 'License: -' "${3:-}" '%description' '%files' >empty.spec
    rpmbuild -bb --quiet --define "_topdir $PWD/top" --define "_dbpath $PWD/top/db" --define "_rpmdir $PWD/$2" \
        --define '_rpmfilename %%{NAME}-%%{VERSION}-1.%%{ARCH}.rpm' empty.spec
}

# Writes three sites: an earlier release whose packages are empty, this release, and the earlier one as a stranger would sign it.
publish() { # publish MAKE
    mkdir -p old sites empty/DEBIAN
    architecture=$(dpkg --print-architecture)
    printf '%s\n' 'Package: overlayd' 'Version: 0.0.1' "Architecture: $architecture" 'Maintainer: -' 'Description: -' >empty/DEBIAN/control
    dpkg-deb --build empty "old/overlayd_0.0.1_$architecture.deb"
    empty_rpm overlayd old
    : >"old/overlayd-0.0.1-$(uname -m).tar.gz"
    # Debian's own packages are not in rpm's database.
    needs=$(rpm --dbpath "$PWD/top/db" --query --requires --package new/*.rpm | grep -v '^rpmlib' | sed 's,^(,,; s, .*,,' | xargs)
    empty_rpm system sites "Provides: $needs"

    export GNUPGHOME="$PWD/keys"
    mkdir -m 0700 keys
    trap 'gpgconf --kill all' EXIT
    for name in publisher stranger; do
        gpg --batch --quiet --passphrase '' --quick-generate-key $name rsa2048 sign never
        gpg --batch --armor --export-secret-keys $name >$name.key
    done
    "$1" old publisher.key $url sites/old
    "$1" new publisher.key $url sites/new
    "$1" old stranger.key $url sites/forged
    ! grep -rl --include='*.asc' --include='*.sh' 'PRIVATE KEY' sites
}

serve() { # serve SITE [FILE_TO_DAMAGE]
    rm -rf /srv/www
    mkdir /srv/www
    cp -rl "/srv/sites/$1" /srv/www/site
    if [ $# = 2 ]; then
        file=$(echo /srv/www/site/$2)
        cp "$file" /srv/damaged && mv /srv/damaged "$file"
        printf tampered | dd of="$file" bs=1 seek=$(($(stat -c %s "$file") - 100)) conv=notrunc status=none
    fi
    pkill -x busybox || true
    while pgrep -x busybox >/dev/null; do sleep 0.1; done
    busybox httpd -p 127.0.0.1:8000 -h /srv/www >/dev/null 2>&1
}

fails_with() { # fails_with PATTERN COMMAND...
    pattern=$1
    shift
    if "$@" >/tmp/said 2>&1 || ! grep -Eqi "$pattern" /tmp/said; then
        echo "\`$*\` did not fail with $pattern:" && cat /tmp/said && exit 1
    fi
}

script_refuses() { # script_refuses SITE PATTERN
    files() { find /etc /usr/local /usr/bin /var/lib/dpkg/status -printf '%p %s %T@\n' | sort | sha256sum; }
    before=$(files)
    fails_with "$2" sh "/srv/sites/$1/install.sh"
    [ "$(files)" = "$before" ]
}

refuses_damage() { # refuses_damage SITE FILE
    serve forged
    [ "$1" != old ] || script_refuses old "publisher's signature"
    serve "$1" "$2"
    script_refuses "$1" 'differs from its signed checksum'
}

runs() {
    overlayctl version | grep -q ', process '
}

with_apt() {
    refuses_damage old 'deb/*.deb'
    serve old
    curl -fsS $url/install.sh | sh
    [ "$(dpkg-query --show --showformat='${Version}' overlayd)" = 0.0.1 ]

    update() { rm -rf /var/lib/apt/lists/127*; apt-get --error-on=any update; }
    serve forged
    fails_with 'not signed|signature' update
    serve new 'deb/*.deb'
    update
    fails_with 'hash sum mismatch' apt-get -y install overlayd
    serve new
    apt-get -y install overlayd
    systemctl start overlayd
    runs
}

with_dnf() {
    apt-get -qq -y --no-install-recommends install dnf rpm gpgv nftables
    rm /etc/debian_version
    mkdir -p /etc/dnf/vars
    echo 9 >/etc/dnf/vars/releasever
    rpm --install /srv/sites/system-*.rpm
    refuses_damage old 'rpm/*.rpm'
    serve old
    curl -fsS $url/install.sh | sh
    rpm --query overlayd-0.0.1

    upgrade() { dnf clean all && dnf -y --setopt=skip_if_unavailable=false upgrade overlayd; }
    serve forged
    fails_with 'signature' upgrade
    serve new 'rpm/*.rpm'
    fails_with 'checksum' upgrade
    serve new
    upgrade
    systemctl start overlayd
    runs
}

with_tarball() {
    apt-get -qq -y --no-install-recommends install nftables
    rm /etc/debian_version
    refuses_damage new '*.tar.gz'
    serve new
    curl -fsS $url/install.sh | sh
    runs
    curl -fsS $url/install.sh | sh | grep 'has taken over\|restarted\|overlayd runs'
}

"$@"

#!/bin/sh
# Packs the installed release again, as the file `package` in the current directory. Arguments: FORMAT DIRECTORY_OF_PROGRAMS.
# The directory `overlayd` has the installer, the units and the settings as they were released.
set -eu
umask 022
export LC_ALL=C
programs=$2

pack_deb() {
    mkdir -p tree/DEBIAN
    for file in $(dpkg-query --control-list overlayd); do
        cp -p "$(dpkg-query --control-path overlayd "$file")" "tree/DEBIAN/$file"
    done
    dpkg-query --status overlayd |
        awk '/^[^ ]/ { is_local = /^(Status|Conffiles|Config-Version|Triggers-[A-Za-z]*):/ } !is_local' >tree/DEBIAN/control

    # This host may have changed its settings, and dpkg may have been told to leave out the documentation.
    : >tree/DEBIAN/conffiles
    while read -r sum file; do
        case $file in
            etc/*)
                install -D -m 0644 "overlayd/${file#etc/}" "tree/$file"
                echo "/$file" >>tree/DEBIAN/conffiles
                ;;
            usr/share/*)
                [ -e "/$file" ] || continue
                echo "$file" >>files
                ;;
            *) echo "$file" >>files ;;
        esac
        echo "$sum  $file"
    done <tree/DEBIAN/md5sums >sums
    mv sums tree/DEBIAN/md5sums

    tar -C / --dereference --hard-dereference -cf - -T "$PWD/files" | tar -C tree -xf -
    (cd tree && md5sum --quiet --check DEBIAN/md5sums >&2)
    dpkg-deb --root-owner-group -Zgzip -z1 --build tree package
}

pack_tar() {
    cd overlayd
    documentation=$programs/../share/doc/overlayd
    [ ! -d "$documentation" ] || cp -R "$documentation/." .

    mkdir bin completions man
    for program in overlayd overlayctl overlay-cni overlay-docker overlay-podman overlay-proxy; do
        cp "$programs/$program" bin
    done
    "$programs/overlayctl" man man
    "$programs/overlayctl" completion bash >completions/overlayctl.bash
    "$programs/overlayctl" completion zsh >completions/_overlayctl
    "$programs/overlayctl" completion fish >completions/overlayctl.fish

    find . -type f -exec sha256sum {} + >../SHA256SUMS
    mv ../SHA256SUMS .
    tar -C .. --use-compress-program='gzip -1' -cf ../package overlayd
}

"pack_$1"

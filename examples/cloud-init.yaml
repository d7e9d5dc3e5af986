#cloud-config
# Installs overlayd at a new machine's first boot and joins it to a cluster, under the machine's host name.
#
# Replace the three values in /run/overlayd-setup:
#   URL     where you serve the tarball that `cargo lab dist --static` writes
#   SHA256  its line in SHA256SUMS
#   TOKEN   what `overlayctl invite --uses 10 --ttl 1h` prints on the first host
#
# Programs on the machine can read its user data, so give the token no more uses and time than you need.
# UDP port 51821 must be open between the hosts.

# Fedora and RHEL call the second package `iproute`.
packages: [nftables, iproute2, curl]

write_files:
  - path: /run/overlayd-setup
    permissions: "0600"
    content: |
      URL=https://files.example.org/overlayd-0.7.0-x86_64.tar.gz
      SHA256=REPLACE
      TOKEN=OVL1-REPLACE

runcmd:
  - |
    set -eu
    . /run/overlayd-setup
    work=$(mktemp -d)
    trap 'rm -rf "$work" /run/overlayd-setup' EXIT
    curl --fail --silent --show-error --location --retry 5 --output "$work/overlayd.tar.gz" "$URL"
    echo "$SHA256  $work/overlayd.tar.gz" | sha256sum -c
    tar -xzf "$work/overlayd.tar.gz" -C "$work" --strip-components=1
    sh "$work/install"
    echo "$TOKEN" | /usr/local/bin/overlayctl join --timeout 60s -

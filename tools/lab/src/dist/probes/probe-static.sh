# Run as root inside the machine that boot.sh boots: static programs need nothing of the host's C library. Prints PASSED at the end.
. /package/parts.sh

install_fetched debs
tar -xzf overlayd-*.tar.gz -C /tmp --strip-components=1
for program in /tmp/bin/*; do chroot /tmp/bin "/${program##*/}" --version; done
test -s /tmp/licenses/LIBC

# The C library finds no name from here on.
sed -i '/^hosts:/d' /etc/nsswitch.conf
echo 'hosts: absent' >>/etc/nsswitch.conf
rm -f /etc/resolv.conf /etc/hosts
printf 'search site.test\nnameserver 127.0.0.1\n' >/etc/resolv.conf
echo '192.0.2.8 listed' >/etc/hosts
dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --bind-interfaces --listen-address=127.0.0.1 \
    --host-record=far.site.test,192.0.2.9 --host-record=office.site.test,192.0.2.7 --cname=www.site.test,far.site.test
fails getent hosts listed
fails getent hosts far.site.test

/tmp/install
standby
runuser -u overlay -- overlayctl key generate --out /var/lib/overlay/identity.key
runuser -u overlay -- overlayctl key generate --kind wireguard --out /var/lib/overlay/wireguard.key
configure
echo 'private_key_file = "/var/lib/overlay/wireguard.key"' >>/etc/overlay/overlayd.toml
key() {
    head -c 32 /dev/urandom | base64
}
printf '[[peer]]\nname = "office"\npublic_key = "%s"\nendpoint = "office:51820"\nallowed_ips = ["10.99.0.0/24"]\n' "$(key)" \
    >>/etc/overlay/overlayd.toml
systemctl restart overlayd
wait_active
confined

# The daemon looks up the names in its file, and overlayctl those on its command line.
for _ in $(seq 100); do
    ! overlayctl peer show office | grep -q 192.0.2.7:51820 || break
    sleep 0.1
done
overlayctl peer show office | grep 192.0.2.7:51820
overlayctl peer add one --public-key "$(key)" --allowed-ips 10.99.1.0/24 --endpoint listed:51820
overlayctl peer show one | grep 192.0.2.8:51820
overlayctl peer add two --public-key "$(key)" --allowed-ips 10.99.2.0/24 --endpoint www:51820
overlayctl peer show two | grep 192.0.2.9:51820
fails overlayctl peer add three --public-key "$(key)" --allowed-ips 10.99.3.0/24 --endpoint nobody:51820 2>/tmp/said
grep 'neither /etc/hosts nor the DNS' /tmp/said
passed

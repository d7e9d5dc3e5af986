# Run as root on two booted hosts: h1 creates a cluster and serves the tarball, and h2 gets examples/cloud-init.yaml as its user data.
# Prints PASSED at the end.
. /package/parts.sh

tarball=$(echo overlayd-*.tar.gz)
if [ "$(hostname)" = h1 ]; then
    tar -xzf "$tarball" -C /tmp --strip-components=1
    /tmp/install
    standby
    overlayctl init prod --pool 10.42.0.0/16
    /usr/bin/python3 -m http.server --bind "$(cat h1.address)" 8000 >/dev/null 2>&1 &
    curl --silent --retry 20 --retry-delay 1 --retry-connrefused --noproxy '*' "http://$(cat h1.address):8000/SHA256SUMS"
    sed -e "s|URL=.*|URL=http://$(cat h1.address):8000/$tarball|" \
        -e "s|SHA256=.*|SHA256=$(grep "$tarball" SHA256SUMS | cut -d ' ' -f 1)|" \
        -e "s|TOKEN=.*|TOKEN=$(overlayctl --quiet invite)|" /tmp/examples/cloud-init.yaml >user-data.new
    mv user-data.new user-data
    await done
    overlayctl peer show h2
    passed
fi

rm -rf /etc/apt/sources.list /etc/apt/sources.list.d
install_fetched debs
# It reads a local seed and asks no metadata service. It runs only the modules that the example uses, and none that touches disks.
rm -rf /etc/cloud/cloud.cfg.d /var/lib/cloud
cat >/etc/cloud/cloud.cfg <<'CONFIG'
datasource_list: [NoCloud]
warnings: {dsid_missing_source: off}
network: {config: disabled}
system_info: {distro: debian}
cloud_init_modules: [write-files]
cloud_config_modules: [runcmd]
cloud_final_modules: [package-update-upgrade-install, scripts-user]
CONFIG
seed=/var/lib/cloud/seed/nocloud
mkdir -p $seed
echo 'instance-id: h2' >$seed/meta-data
await user-data
cp user-data $seed
cloud-init schema --config-file $seed/user-data
fails test -e /usr/local/bin/overlayd
cloud-init init --local
cloud-init init
cloud-init modules --mode config
cloud-init modules --mode final
grep '"errors": \[\]' /run/cloud-init/result.json
systemctl is-enabled overlayd
ping -c 1 -w 10 10.42.0.1
fails test -e /run/overlayd-setup
touch done
passed

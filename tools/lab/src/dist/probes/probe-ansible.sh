# Run as root on three booted hosts: h1 applies examples/ansible to all of them over SSH. Prints PASSED at the end.
. /package/parts.sh

name=$(hostname)
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d /root/.ssh /etc/ssh/ssh_host_*
install_fetched debs
ssh-keygen -A
install -d -m 0700 /root/.ssh
if [ "$name" = h1 ]; then
    ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
    cp /root/.ssh/id_ed25519.pub key.new
    mv key.new key
fi
await key
cp key /root/.ssh/authorized_keys
rm -f /run/nologin
systemctl start ssh
echo "$(cat "$name.address") $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >"$name.new"
mv "$name.new" "$name.known"

if [ "$name" != h1 ]; then
    await done
    passed
fi

tar -xzf overlayd-*.tar.gz -C /tmp --strip-components=1 --wildcards '*/examples/ansible'
cd /tmp/examples/ansible
cp /package/overlayd-*.tar.gz .
for number in 1 2 3; do
    await /package/h$number.known
    cat /package/h$number.known >>/root/.ssh/known_hosts
    sed -i "s/ansible_host: 192.0.2.$number\$/ansible_host: '$(cat /package/h$number.address)'/" inventory.yml
done
play() {
    code=0
    LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=true ANSIBLE_SSH_ARGS='-o ControlMaster=auto -o ControlPersist=300' \
        $(grep '^ansible-playbook' /package/guide/install.md) -e ansible_python_interpreter=/usr/bin/python3 "$@" </dev/null >/tmp/said 2>&1 || code=$?
    cat /tmp/said
    return $code
}
on() {
    host=$1
    shift
    ssh "$(cat "/package/$host.address")" "$@"
}

play
test "$(grep -c 'changed=[1-9].*unreachable=0.*failed=0' /tmp/said)" = 3
for host in h2 h3; do
    subnet=$(overlayctl peer show $host | sed -n 's|^ *subnets *\([0-9.]*\)\.0/24.*|\1|p')
    ping -c 1 -w 10 "$subnet.1"
    # The token is not in the host's journal.
    fails on $host journalctl --grep OVL1-
done
commit=$(overlayd --version | sed 's/.*(commit \(.*\))/\1/')
[ "$commit" = unknown ] || test "$(overlayctl peer list | grep -c "+$commit")" = 2

play
test "$(grep -c 'changed=0.*unreachable=0.*failed=0' /tmp/said)" = 3

# A first host that has lost its state must not found a second cluster.
systemctl stop overlayd
overlayctl plumbing remove
find /var/lib/overlay -mindepth 1 -delete
systemctl start overlayd
fails play --start-at-task 'Ask whether the host is a member'
grep -q 'h1 is in no cluster' /tmp/said
standby
touch /package/done
passed

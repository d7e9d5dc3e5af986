#!/bin/sh
# Does to a node what add-ons do whose programs cannot be had. Arguments: ACTION [ARGUMENT...]
set -eu
cache='169.254.20.10 10.96.0.10'
case $1 in
dns-cache) # COREDNS UPSTREAM: the link and the server of NodeLocal DNSCache, which is CoreDNS too. It stays in the foreground.
    ip link add nodelocaldns type bridge
    for address in $cache; do ip address add "$address/32" dev nodelocaldns; done
    printf '.:53 {\n bind %s\n hosts {\n 192.0.2.77 cached.test\n fallthrough\n }\n forward . %s {\n force_tcp\n }\n}\n' \
        "$cache" "$3" >/run/Corefile
    exec "$2" -conf /run/Corefile
    ;;
untrack-dns) # Its exemptions from connection tracking.
    for address in $cache; do
        nft "table ip add-ons {
            chain incoming { type filter hook prerouting priority raw; ip daddr $address th dport 53 notrack; }
            chain outgoing { type filter hook output priority raw; ip daddr $address th dport 53 notrack; ip saddr $address th sport 53 notrack; }
        }"
    done
    ;;
mask-probes) # POD_RANGE: a mesh without sidecars gives the node's connections to pods a source that it can recognise.
    nft "table ip add-ons {
        chain probes { type nat hook postrouting priority srcnat; meta skuid 0 meta l4proto tcp ip daddr $2 snat to 169.254.7.127; }
    }"
    ;;
chain) # A mesh's installer copies its plugin and appends it to the network list. The reference plugin `tuning` plays that plugin.
    cp /usr/lib/cni/tuning /opt/cni/bin
    list=/etc/cni/net.d/10-overlay.conflist
    python3 -c 'import json, sys
network = json.load(sys.stdin)
network["plugins"].append({"type": "tuning", "sysctl": {"net.core.somaxconn": "777"}})
print(json.dumps(network))' <$list >$list.new
    mv $list.new $list
    ;;
undo) # All but `chain`.
    nft delete table ip add-ons 2>/dev/null || :
    ip link delete nodelocaldns 2>/dev/null || :
    ;;
esac

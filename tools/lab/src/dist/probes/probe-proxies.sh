# Run as root inside the machine that boot.sh boots: both proxies through an upgrade with needrestart, a hang, and a stop of the
# daemon. Prints PASSED at the end.
. /package/parts.sh
install_fetched /package/debs

proxies='overlay-proxy overlay-mesh'
main() { systemctl show --property=MainPID --value "$1"; }
last_fed() { systemctl show --property=WatchdogTimestampMonotonic --value "$1"; }
site_answers() { curl -si -m 5 -H 'Host: old.example.com' http://127.0.0.1/ | grep 302; }
mesh_answers() { ip netns exec one curl -si -m 5 "http://$api/" | grep 302; }

dpkg -i overlayd_*.deb >/tmp/said 2>&1
fails grep 'static unit' /tmp/said
standby
runuser -u overlay -- overlayctl key generate --out /var/lib/overlay/identity.key
configure
systemctl restart overlayd
ip netns add one
overlayctl endpoint add --netns one
overlayctl site add old.example.com --set redirect.host=new.example.com
overlayctl proxy add edge --hosts h1
overlayctl service add api --port 80 --set redirect.host=new.example.com
api=$(overlayctl service show api | sed -n 's/^  address  *\([0-9.]*\).*/\1/p')
soon 'site_answers && mesh_answers'

# The programs are replaced, and needrestart leaves the services alone. Without our file it would not.
restarts() { needrestart -r l -l 2>&1 | sed '/deferred/,$d' | grep "restart.* $1.service"; }
dpkg --unpack overlayd_*.deb
mv /etc/needrestart/conf.d/overlayd.conf /tmp/
for unit in overlayd $proxies; do restarts "$unit"; done
mv /tmp/overlayd.conf /etc/needrestart/conf.d/
daemon=$(main overlayd)
site=$(main overlay-proxy)
mesh=$(main overlay-mesh)
needrestart -r a -l
test "$(main overlayd) $(main overlay-proxy) $(main overlay-mesh)" = "$daemon $site $mesh"

dpkg --configure overlayd >/tmp/said 2>&1
fails grep 'static unit' /tmp/said
soon "! test -e /proc/$site && ! test -e /proc/$mesh"

# The successors feed the watchdog, and are replaced when they hang.
for unit in $proxies; do
    soon "test \$(last_fed $unit) != $(last_fed "$unit")"
    test "$(systemctl show --property=NRestarts --value "$unit")" = 0
    kill -STOP "$(main "$unit")"
done
soon 'site_answers && mesh_answers'

# The proxy for sites restarts without the daemon. The mesh carries nothing without it, and comes back with it.
systemctl stop overlayd
systemctl restart $proxies
soon site_answers
kill -9 "$(main overlay-proxy)"
soon site_answers
systemctl start overlayd
soon 'site_answers && mesh_answers'
passed

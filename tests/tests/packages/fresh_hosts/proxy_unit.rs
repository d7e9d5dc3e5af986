//! The proxy under its systemd unit.

use anyhow::Result;

use super::hosts::Hosts;
use super::terminal::LIMIT;

/// It notes that a request has come, and answers three seconds later.
const SLOW_SERVER: &str = r"
mkdir -p /srv/www/cgi-bin
printf '#!/bin/sh\ntouch /run/called; sleep 3; echo; echo done\n' >/srv/www/cgi-bin/index.cgi
chmod +x /srv/www/cgi-bin/index.cgi
systemd-run busybox httpd -f -p 127.0.0.1:8000 -h /srv/www";
const CALL: &str = "curl -sSf -m 20 -H 'Host: slow.example.com' http://192.0.2.1/";
const MAIN_PROCESS: &str = "systemctl show --property=MainPID --value overlay-proxy";

/// systemd does not wait for a main process that it has not started itself.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn proxy_that_has_taken_over_finishes_its_requests_when_it_is_stopped() -> Result<()> {
    let Some(hosts) = Hosts::with_cluster("proxystop")? else { return Ok(()) };
    let h1 = &hosts.h1;
    h1.sh("overlayctl proxy add edge --hosts h1")?;
    h1.sh(SLOW_SERVER)?;
    h1.sh("overlayctl site add slow.example.com --to http://127.0.0.1:8000")?;
    h1.until(CALL, LIMIT)?;

    let first = h1.until(MAIN_PROCESS, LIMIT)?;
    h1.sh("systemctl reload overlay-proxy")?;
    h1.until(&format!("test ! -e /proc/{first}"), LIMIT)?;

    let stop = "timeout 20 sh -c 'until [ -e /run/called ]; do sleep 0.1; done'; systemctl stop overlay-proxy";
    assert_eq!(h1.sh(&format!("rm /run/called; {CALL} & {stop}; wait $!"))?, "done\n");
    h1.until(CALL, LIMIT).map(drop)
}

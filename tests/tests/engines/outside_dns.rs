//! A DNS server outside the overlay, such as a LAN's.

use anyhow::Result;
use overlay_netns_harness::Lab;
use overlay_tests::sites::Helper;

pub(crate) const TOOL: (&str, &str) = ("command -v dnsmasq", "dnsmasq-base");

/// Serves `NAME,...,ADDRESS` on a host until the result is dropped, and denies all other names.
pub(crate) fn start(lab: &Lab, host: &str, record: &str) -> Result<Helper> {
    let host = lab.host(host)?;
    let command =
        format!("dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --host-record={record}");
    Helper::spawn(host.view(), &command.split(' ').collect::<Vec<_>>(), host.path("/run/overlay/dnsmasq.log"))
}

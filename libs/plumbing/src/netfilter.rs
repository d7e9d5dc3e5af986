//! The header that netlink messages of conntrack and nf_tables share: `nfgenmsg` in `linux/netfilter/nfnetlink.h`.

use overlay_netlink::{NetlinkClient, NetlinkRequest};

pub(crate) fn connect() -> std::io::Result<NetlinkClient> {
    NetlinkClient::open(libc::NETLINK_NETFILTER)
}

pub(crate) fn request(kind: u16, flags: i32, family: u8, attributes: &[u8]) -> NetlinkRequest {
    NetlinkRequest::new(kind, flags, &[&[family, 0, 0, 0], attributes].concat())
}

pub(crate) fn attributes(body: &[u8]) -> &[u8] {
    body.get(4..).unwrap_or_default()
}

//! The last step of the demonstration: a request through a site.

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, netns, wait_for};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

const SITE: &str = "shop.example.com";

/// Runs a proxy on h1 and a web server in a container of h3, and sends a request from h2. Returns the line that says so.
pub(super) fn show(lab: &Lab) -> Result<String> {
    let shop = lab.add_container("h3", "shop")?;
    crate::web::start(lab, &shop.name, 8080)?;
    lab.ctl_ok("h3", &["instance", "add", "shop", &format!("{}:8080", shop.v4)])?;
    lab.ctl_ok("h1", &["proxy", "add", "edge", "--hosts", "h1"])?;
    lab.ctl_ok("h1", &["site", "add", SITE, "--to", "shop", "--hosts", "h3"])?;
    let proxy = lab.start_proxy("h1", &[])?;
    let (client, address) = (lab.host("h2")?.view().namespace(), lab.host("h1")?.underlay_v4());
    let get = || {
        let (mut stream, mut answer) = (TcpStream::connect((address, 80))?, String::new());
        write!(stream, "GET / HTTP/1.1\r\nHost: {SITE}\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut answer)?;
        Ok(answer
            .split_once("\r\n\r\n")
            .filter(|(head, _)| head.starts_with("HTTP/1.1 200"))
            .map(|(_, body)| body.trim_end().to_owned()))
    };
    let (page, _) =
        wait_for("the site", MAX_WAIT, || netns::within(client, get).ok()?).with_context(|| proxy.logged())?;
    Ok(format!("The site {SITE} on h1 answered from h3: \"{page}\""))
}

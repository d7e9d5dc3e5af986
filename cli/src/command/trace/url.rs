//! Describes how the proxy speaks to a server that a site names by URL.

use overlay_routes::backend_url::BackendUrl;
use overlay_routes::rule::BackendTls;
use overlay_routes::{Rule, Site};

pub(super) fn describe(url: &BackendUrl, site: &Site, rule: &Rule) -> String {
    if site.settings.passthrough {
        return "the client's own TLS".to_owned();
    }
    if !url.is_secure {
        return "plain HTTP".to_owned();
    }

    let tls = rule.tls.as_deref();
    if tls.is_some_and(|tls| !tls.verify) {
        return "TLS with any certificate, because of `tls.verify = false`".to_owned();
    }

    let name = tls.and_then(BackendTls::server_name).map_or_else(|| url.host.to_string(), str::to_owned);
    let authorities = if tls.is_some_and(|tls| tls.ca.is_some()) { "`tls.ca`" } else { "the system's authorities" };
    format!("TLS with a certificate for {name} from {authorities}")
}

//! The status page: embedded files for a browser on this host. It reads its data from the native API.
//!
//! The scripts are plain modules without a build step. `page.js` drives the `views`, which `menu.js` lists. `data` talks to the
//! daemon, `ui` has the shared elements, and `map` the graph. `tsc -p page/jsconfig.json` checks their JSDoc types.
//!
//! Names, tags and notes on the page come from other hosts. The page inserts them only as text, and its content
//! security policy allows only its own script, only requests to this server, and no framing.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Redirect};
use axum::routing::get;
use overlay_dataplane::DropReason;
use overlay_forwarder::counters::PathDrop;

use super::HttpState;

/// The page's content security policy.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; \
                      frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

macro_rules! embedded {
    ($($name:literal,)+) => { &[$(($name, include_str!(concat!("page/", $name))),)+] };
}

/// The name and text of each file.
const FILES: &[(&str, &str)] = embedded![
    "data/api.js",
    "data/counters.js",
    "data/health.js",
    "data/meter.js",
    "data/reasons.js",
    "data/recent.js",
    "data/requests.js",
    "index.html",
    "map/drawing.js",
    "map/graph.js",
    "map/layout.js",
    "map/projects.js",
    "menu.js",
    "page.css",
    "page.js",
    "ui/coverage.js",
    "ui/dom.js",
    "ui/format.js",
    "ui/learning.js",
    "ui/rates.js",
    "ui/route.js",
    "ui/widgets.js",
    "views/containers.js",
    "views/drops.js",
    "views/exposure.js",
    "views/flows.js",
    "views/host.js",
    "views/hosts.js",
    "views/map.js",
    "views/mesh.js",
    "views/overview.js",
    "views/policy.js",
    "views/problems.js",
    "views/rules.js",
    "views/service.js",
    "views/services.js",
    "views/site.js",
    "views/sites.js",
    "views/trace.js",
];

pub(super) fn routes() -> Router<Arc<HttpState>> {
    let redirect = || async { Redirect::temporary("/ui/") };
    let mut router = Router::new().route("/", get(redirect)).route("/ui", get(redirect));

    for &(name, text) in FILES {
        let path = format!("/ui/{}", name.trim_end_matches("index.html"));
        let body = if name == "data/reasons.js" { Bytes::from(with_reasons(text)) } else { Bytes::from(text) };
        router = router.route(&path, get(move || file(content_type(name), body.clone())));
    }
    router
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    }
}

/// Fills the script's placeholder with the descriptions of all drop reasons.
fn with_reasons(text: &str) -> String {
    let filter = DropReason::ALL.iter().map(|reason| (reason.name(), reason.description()));
    let path = PathDrop::ALL.iter().map(|reason| (reason.name(), reason.description()));
    let plain = |(name, description): (&str, &str)| (name.to_owned(), description.replace('`', "").into());
    let reasons = serde_json::Value::Object(filter.chain(path).map(plain).collect());
    text.replace("const REASONS = {};", &format!("const REASONS = {reasons};"))
}

async fn file(kind: &'static str, text: Bytes) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    (headers, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The largest the files may be together.
    const MAX_BYTES: usize = 150_000;

    #[test]
    fn every_imported_module_is_served() {
        for (name, text) in FILES {
            let folder = name.trim_end_matches(|character| character != '/');
            for line in text.lines().filter(|line| line.starts_with("import ")) {
                let relative = line.split('\'').nth(1).unwrap();
                let imported = relative.replace("../", "").replace("./", folder);
                assert!(FILES.iter().any(|(served, _)| *served == imported), "{name} imports {imported}");
            }
        }
    }

    #[test]
    fn files_are_small_and_ask_no_other_server() {
        assert!(FILES.iter().map(|(.., text)| text.len()).sum::<usize>() < MAX_BYTES);
        for (path, text) in FILES {
            // The SVG namespace looks like a URL, but is never fetched.
            let text = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("http://") && !text.contains("https://") && !text.contains("url("), "{path}");
        }
    }

    #[test]
    fn text_from_elsewhere_never_becomes_markup() {
        for sink in
            ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "DOMParser", "eval(", "Function("]
        {
            assert!(FILES.iter().all(|(.., text)| !text.contains(sink)), "{sink}");
        }
        assert!(FILES.iter().any(|(_, text)| text.contains("createTextNode")));
    }

    #[test]
    fn every_reason_of_a_drop_is_explained() {
        let served = with_reasons(include_str!("page/data/reasons.js"));
        let explained = |name: &str| served.contains(&format!("\"{name}\":\""));
        let filter = DropReason::ALL.iter().map(|reason| reason.name());
        for name in filter.chain(PathDrop::ALL.iter().map(|reason| reason.name())) {
            assert!(explained(name), "the page does not say what `{name}` means");
        }
        assert!(!explained("no_such_reason"));
    }
}

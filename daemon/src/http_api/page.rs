//! The status page: four embedded files for a browser on this host. It reads its data from [`super::native`] and [`super::overview`].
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

/// Path, type and text of each file.
const FILES: [(&str, &str, &str); 4] = [
    ("/ui/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/ui/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/ui/page.js", "text/javascript; charset=utf-8", include_str!("page/page.js")),
    ("/ui/traffic.js", "text/javascript; charset=utf-8", include_str!("page/traffic.js")),
];

pub(super) fn routes() -> Router<Arc<HttpState>> {
    let there = || async { Redirect::temporary("/ui/") };
    let router = Router::new().route("/", get(there)).route("/ui", get(there));
    FILES.into_iter().fold(router, |router, (path, kind, text)| {
        let text = Bytes::from(with_reasons(text));
        router.route(path, get(move || file(kind, text.clone())))
    })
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
    const MAX_BYTES: usize = 80_000;

    fn script() -> &'static str {
        FILES[2].2
    }

    #[test]
    fn files_are_small_and_ask_no_other_server() {
        assert!(FILES.iter().map(|(.., text)| text.len()).sum::<usize>() < MAX_BYTES);
        for (path, _, text) in FILES {
            // The SVG namespace looks like a URL, but is never fetched.
            let text = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("http://") && !text.contains("https://") && !text.contains("url("), "{path}");
        }
    }

    #[test]
    fn text_from_elsewhere_never_becomes_markup() {
        for way in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "DOMParser", "eval(", "Function("]
        {
            assert!(FILES.iter().all(|(.., text)| !text.contains(way)), "{way}");
        }
        assert!(script().contains("textContent") || script().contains("createTextNode"));
    }

    #[test]
    fn every_reason_of_a_drop_is_explained() {
        let served = with_reasons(script());
        let explained = |name: &str| served.contains(&format!("\"{name}\":\""));
        let filter = DropReason::ALL.iter().map(|reason| reason.name());
        for name in filter.chain(PathDrop::ALL.iter().map(|reason| reason.name())) {
            assert!(explained(name), "page.js does not say what `{name}` means");
        }
        assert!(!explained("no_such_reason"));
    }
}

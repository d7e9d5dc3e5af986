//! Bodies over requests and the definitions of sites.

use overlay_definitions::file::{self, ClusterFile};
use overlay_routes::{Site, forwarded, normalise, proxy_protocol};

const SITE: &str =
    r#"{"to":"a","rule":[{"path":"/admin"},{"regex":"/f(.*)","rewrite":{"path":"/files/$1"}},{"query":{"a":"b"}}]}"#;

/// A request as lines: method, target and headers. Whatever is accepted is its own normal form, and no rewrite leaves its directory.
pub fn request(bytes: &[u8]) {
    if let proxy_protocol::ProxyHeader::Whole(length, _) = proxy_protocol::parse(bytes) {
        assert!(length <= bytes.len());
    }
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let builder =
        http::Request::builder().method(lines.next().unwrap_or_default()).uri(lines.next().unwrap_or_default());
    let fields =
        lines.filter_map(|line| line.iter().position(|byte| *byte == b':').map(|at| (&line[..at], &line[at + 1..])));
    let Ok(request) = fields.fold(builder, |it, (name, value)| it.header(name, value)).body(()) else { return };
    let mut head = request.into_parts().0;
    let _ = forwarded::origin(&head.headers, [10, 0, 0, 1].into(), &[]);
    let site = Site::parse("a.test", SITE).expect("the site is valid");
    route_as_sent(&site, head.clone());

    let Ok(checked) = normalise::request(&mut head) else { return };
    assert_eq!(head.headers.get_all("host").iter().collect::<Vec<_>>(), [&checked.authority]);
    assert!(!head.headers.contains_key("connection") && !head.headers.contains_key("transfer-encoding"));
    let mut again = head.clone();
    assert_eq!(normalise::request(&mut again).map(|it| it.authority), Ok(checked.authority));
    assert_eq!((&again.uri, &again.headers), (&head.uri, &head.headers));
    let Ok(rule) = site.find(&head).map(|at| &site.rules[at]) else { return };
    assert_eq!(rule.prefix() == "/admin", head.uri.path().split('/').nth(1) == Some("admin"));
    if let Some(Ok(target)) = rule.rewrite.as_ref().map(|rewrite| rewrite.apply(rule.matched(), &head.uri)) {
        assert!(target.path().starts_with("/files/"), "{target}");
    }
}

/// A path that is forwarded belongs to its rule both as it stands and in its normal form.
fn route_as_sent(site: &Site, mut head: http::request::Parts) {
    let Ok(mut checked) = normalise::framing(&mut head) else { return };
    let Ok(at) = site.route(&mut head, &mut checked, normalise::PathForm::AsSent) else { return };

    let normal = normalise::path(head.uri.path());
    for path in normal.as_deref().into_iter().chain([head.uri.path()]) {
        assert_eq!(site.rules[at].prefix() == "/admin", path.split('/').nth(1) == Some("admin"));
    }
}

/// The file of sites: whatever is accepted is written out as a file that means the same.
pub fn sites(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let first = ClusterFile::parse_site_file(text);
    assert!(first.mistakes.iter().all(|mistake| !mistake.fault.why.is_empty()));

    let second = ClusterFile::parse_site_file(&file::emit(&first.definitions));
    assert_eq!((second.mistakes, second.definitions), (Vec::new(), first.definitions));
}

//! `overlayctl trace` in the pod of the gateway's controller, where no daemon answers.

use overlay_control::api::{ApiError, GatewayRouting, Request, Response, SiteRequest};
use overlay_control::codes::{Code, exit};
use overlay_routes::gateway::{RouteBackend, RouteRule, SiteRules};
use overlay_routes::matching::RegexOrder;
use overlay_routes::nginx::{NewQuery, NginxExtras};
use serde_json::json;

use crate::support::{Daemon, code, stderr, stdout};

fn to_web() -> RouteRule {
    let backend = RouteBackend { pool: Some("shop/web:80".to_owned()), weight: 1, ..RouteBackend::default() };
    RouteRule { backends: vec![backend], ..RouteRule::default() }
}

/// Traces a request at a controller that has this rule for `shop.test`.
#[track_caller]
fn expect(rule: RouteRule, request: &str, exit: u8, part: &str) {
    let site = SiteRules::new(RegexOrder::default(), vec![[rule].into()]);
    let instance = json!({ "id": "web-1", "host": "n1", "address": "10.244.0.5:80", "weight": 1 });
    let gateway = GatewayRouting {
        gateway: "IngressClass overlay".to_owned(),
        proxies: 2,
        sites: vec![("shop.test".to_owned(), site.text().to_owned())],
        pools: serde_json::from_value(json!({ "shop/web:80": [instance] })).expect("a pool"),
        ..GatewayRouting::default()
    };
    let controller = Daemon::current(move |request| match request {
        Request::Site(SiteRequest::Gateways { host, .. }) => {
            let gateways = Vec::from_iter((host == "shop.test").then(|| gateway.clone()));
            Ok(vec![Response::GatewayWays(Some(gateways))])
        }
        _ => Err(ApiError::new(Code::Usage, "this is not a daemon", "", "")),
    });

    let output = controller.ctl(&Vec::from_iter(["trace", "203.0.113.9"].into_iter().chain(request.split(' '))));
    let shown = Vec::from_iter(stdout(&output).split_whitespace()).join(" ");
    assert!(code(&output) == i32::from(exit) && shown.contains(part), "{shown}{}", stderr(&output));
}

#[test]
fn request_is_followed_to_a_pod_of_the_host_that_it_names() {
    for request in ["http://shop.test/", "http://Shop.test./", "http://192.0.2.80/ -H Host:shop.test"] {
        expect(to_web(), request, exit::OK, "web-1 on n1");
    }
    expect(to_web(), "http://other.test/", exit::NO_ROUTE, "no Gateway has a listener");
}

#[test]
fn headers_of_a_balancer_are_not_ignored_silently() {
    expect(to_web(), "http://shop.test/ -H X-Forwarded-Proto:https", exit::OK, "taken to be untrusted");
}

#[test]
fn rewritten_query_is_shown() {
    let query = Some(NewQuery { template: "page=1".to_owned(), keeps_sent: true });
    let rule = RouteRule { nginx: Some(NginxExtras { query, ..NginxExtras::default() }.into()), ..to_web() };
    expect(rule, "http://shop.test/a?b=2", exit::OK, "/a?page=1&b=2");
}

#[test]
fn rule_that_lacks_its_policy_says_so() {
    let rule = RouteRule { closed_because: "its policy is missing".to_owned(), ..RouteRule::default() };
    expect(rule, "http://shop.test/", exit::FAILED, "its policy is missing");
}

//! The owners of host names at a Gateway, in any order of creation and after a restart.

use proptest::prelude::*;
use proptest::sample::subsequence;

use super::*;

const CHALLENGE: &str = "/.well-known/acme-challenge/token";

#[derive(Debug, Clone)]
struct Sample {
    name: &'static str,
    listener: &'static str,
    /// A request that it is meant to get.
    url: String,
    object: Value,
}

fn serving(name: &'static str, listener: &'static str, host: &str, path: &str) -> Sample {
    let mut spec = route(host, "web");
    spec["parentRefs"][0]["sectionName"] = json!(listener);
    spec["rules"][0]["matches"] = json!([{ "path": { "value": path } }]);
    let url = format!("{listener}://{}{path}", host.replace('*', "www"));
    Sample { name, listener, url, object: json!({ "spec": spec }) }
}

/// cert-manager's route. Its issuer need not name a listener.
fn solver(name: &'static str, host: &str) -> Sample {
    let mut sample = serving(name, "http", host, CHALLENGE);
    sample.object["spec"]["parentRefs"][0]["sectionName"] = Value::Null;
    sample.object["spec"]["rules"][0]["matches"][0]["path"]["type"] = json!("Exact");
    sample
}

impl Sample {
    fn redirecting(mut self, to: Value) -> Self {
        self.object["spec"]["rules"] = json!([{ "filters": [{ "type": "RequestRedirect", "requestRedirect": to }] }]);
        self
    }

    fn sharing(mut self, guests: &str) -> Self {
        self.object["metadata"] = json!({ "annotations": { "overlay/share-hosts": guests } });
        self
    }
}

fn redirect(name: &'static str, host: &str) -> Sample {
    serving(name, "http", host, "/").redirecting(json!({ "scheme": "https" }))
}

impl Cluster {
    fn with_samples(samples: &[Sample]) -> Self {
        let mut cluster = Self::new();
        cluster.certificate("infra/all", "*.test");
        let https = json!({
            "name": "https", "port": 443, "protocol": "HTTPS",
            "tls": { "certificateRefs": [{ "name": "all" }] }, "allowedRoutes": { "namespaces": { "from": "All" } },
        });
        cluster.gateway("infra/edge", &[https]);

        for sample in samples {
            cluster.put_whole(Kind::HttpRoute, sample.name, sample.object.clone());
        }
        cluster
    }

    /// The samples that do not get their requests.
    fn unserved(&self, samples: &[Sample]) -> Vec<&'static str> {
        let is_served = |sample: &Sample| {
            let entry = self.ask_at(("infra/edge-overlay", sample.listener), &sample.url, &[]);
            entry.is_ok_and(|entry| entry.rule["name"] == format!("HTTPRoute {} rule 1", sample.name))
        };
        samples.iter().filter(|sample| !is_served(sample)).map(|sample| sample.name).collect()
    }

    /// Applies the samples again, each with the status that is due now.
    fn put_with_statuses(&mut self, samples: &[Sample]) {
        for sample in samples {
            let mut object = sample.object.clone();
            object["status"] = self.status(Kind::HttpRoute, sample.name).unwrap();
            self.put_whole(Kind::HttpRoute, sample.name, object);
        }
    }

    fn forget_owners(&mut self) {
        self.state.cache = Default::default();
        self.state.stale = Staleness::References;
        self.state.refresh(&self.settings);
    }
}

/// Checks the result of creating routes in this order, of restoring them without statuses, and of a restart.
#[track_caller]
fn assert_unserved(samples: &[Sample], expected: &[&str]) {
    let mut cluster = Cluster::with_samples(samples);
    assert_eq!(cluster.unserved(samples), expected, "one by one");

    cluster.forget_owners();
    assert_eq!(cluster.unserved(samples), expected, "all at once");

    cluster.put_with_statuses(samples);
    cluster.forget_owners();
    assert_eq!(cluster.unserved(samples), expected, "after a restart");
}

fn compatible_samples() -> Vec<Sample> {
    vec![
        redirect("infra/redirect", "shop.test"),
        solver("infra/solver", "shop.test"),
        serving("a/shop", "https", "shop.test", "/"),
        serving("a/feed", "http", "shop.test", "/feed"),
        serving("infra/notice", "http", "blog.test", "/"),
        serving("b/blog", "https", "blog.test", "/"),
        serving("b/apps", "https", "*.apps.test", "/"),
        solver("infra/apps-solver", "www.apps.test"),
        serving("infra/rest", "https", "*.test", "/"),
        serving("a/api", "https", "api.test", "/a").sharing("b"),
        serving("b/api", "https", "api.test", "/b").sharing("a"),
        redirect("infra/api-redirect", "api.test"),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn routes_that_do_not_compete_are_served_in_any_order(samples in subsequence(compatible_samples(), 2..=12).prop_shuffle()) {
        assert_unserved(&samples, &[]);
    }

    #[test]
    fn latecomer_takes_no_host_whatever_the_order_of_the_others(mut samples in Just(compatible_samples()).prop_shuffle()) {
        let thieves = [
            serving("b/login", "https", "shop.test", "/login"),
            solver("b/certificate", "shop.test"),
            serving("a/plain", "http", "blog.test", "/login"),
            serving("a/below", "https", "www.apps.test", "/login").sharing("*"),
        ];
        samples.extend(thieves.clone());
        assert_unserved(&samples, &thieves.map(|thief| thief.name));
    }
}

#[test]
fn gateways_namespace_keeps_the_hosts_that_it_serves_itself() {
    let own = |listener| serving("infra/own", listener, "own.test", "/");
    let secure = serving("a/secure", "https", "own.test", "/login");
    let plain = serving("a/plain", "http", "own.test", "/login");

    let alias = own("https").redirecting(json!({ "hostname": "elsewhere.test" }));
    for owner in [own("https"), alias, redirect("infra/own", "own.test").sharing("b")] {
        assert_unserved(&[owner, secure.clone(), plain.clone()], &["a/secure", "a/plain"]);
    }
    assert_unserved(&[own("http"), secure.clone(), plain.clone()], &["a/plain"]);
    assert_unserved(&[secure, own("http"), plain], &[]);
}

#[test]
fn guests_are_served_whichever_route_of_the_holder_invites_them() {
    let part = |name, path| serving(name, "http", "shop.test", path);
    assert_unserved(&[part("a/first", "/1"), part("b/guest", "/2"), part("a/last", "/3").sharing("b")], &[]);
    assert_unserved(&[part("infra/first", "/1"), part("b/guest", "/2"), part("infra/last", "/3").sharing("b")], &[]);
    assert_unserved(
        &[redirect("infra/all", "shop.test").sharing("a,b"), part("a/one", "/1"), part("b/two", "/2")],
        &[],
    );
}

#[test]
fn gateways_namespace_can_share_its_port_with_the_tenant_that_has_the_name() {
    let mut samples = [
        serving("infra/notice", "http", "shop.test", "/"),
        serving("a/shop", "https", "shop.test", "/"),
        serving("a/feed", "http", "shop.test", "/feed"),
    ]
    .to_vec();
    samples.push(serving("infra/invitation", "http", "shop.test", "/other").sharing("a"));
    assert_unserved(&samples, &[]);
}

#[test]
fn holder_that_was_edited_while_no_controller_ran_keeps_its_name() {
    let shop = |path| serving("a/shop", "http", "shop.test", path);
    let thief = |host| serving("b/old", "http", host, "/login");
    let mut cluster = Cluster::with_samples(&[thief("old.test"), shop("/"), thief("shop.test")]);

    let edited = [thief("shop.test"), shop("/new")];
    cluster.put_with_statuses(&edited);
    cluster.forget_owners();
    assert_eq!(cluster.unserved(&edited), ["b/old"]);
}

#[test]
fn holder_of_a_port_that_invites_a_guest_admits_no_older_stranger() {
    let own = serving("infra/own", "http", "own.test", "/");
    let thief = |host| serving("b/old", "http", host, "/login");
    let history = [thief("old.test"), own.clone(), thief("own.test"), own.sharing("a")];
    assert_eq!(Cluster::with_samples(&history).unserved(&history[2..]), ["b/old"]);
}

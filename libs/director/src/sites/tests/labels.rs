//! Paths and shared settings by label.

use overlay_wire::service::claim::FOREIGN_GUARDS_META;

use super::requests::Answer;
use super::*;

type Claimant = (&'static str, &'static str, Option<&'static str>);

const WEB: Claimant = ("h1", "web", Some("host=a.test share=api,docs"));
const API: Claimant = ("h2", "api", Some("host=a.test path=/api share=web"));
const DOCS: Claimant = ("h3", "docs", Some("host=a.test path=/docs share=web"));
const THIEF: Claimant = ("h2", "a-thief", Some("host=a.test path=/login share=web,api"));
const LOGIN: &str = r#"{"forward_auth":{"to":"auth","path":"/"}}"#;

fn delegated(text: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.write(SitesEntryKind::Delegation, "*.test", text, None).unwrap();
    cluster
}

impl Cluster {
    /// The pools of a.test after 20 seconds, with these instances.
    fn with(&mut self, instances: &[Claimant]) -> String {
        self.instances = instances.to_vec();
        self.now_ms += 20_000;

        let pools = self.plan().site("a.test").unwrap().pools;
        let hosts = pools.into_iter().map(|(to, pool)| pool.iter().fold(to, |all, it| format!("{all} {}", it.host)));
        Vec::from_iter(hosts).join(", ")
    }

    fn notes_of(&self, subject: SitesEntryKind, name: &str, text: Option<&str>) -> String {
        let change = SiteDefinition { subject, name: name.into(), text: text.map(Into::into) };
        self.review(change_set(vec![change], None)).notes.join("; ")
    }
}

#[test]
fn partners_share_a_name_in_any_order_and_a_stranger_gets_no_path() {
    for order in [[WEB, API, DOCS, THIEF], [API, THIEF, DOCS, WEB], [DOCS, WEB, THIEF, API]] {
        let mut cluster = delegated(r#"{"hosts":"all"}"#);
        for count in 1..order.len() {
            cluster.with(&order[..count]);
        }
        assert_eq!(cluster.with(&order), "api h2, docs h3, web h1");
        assert_eq!(cluster.codes(), ["SITE_CLAIM_REFUSED"]);

        cluster.restart();
        assert_eq!(cluster.with(&[THIEF]), "api, docs, web");
        cluster.is_listening = false;
        assert_eq!(cluster.with(&order), "api h2, docs h3, web h1");
    }
}

#[test]
fn stranger_that_starts_first_never_stands_beside_the_application() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.with(&[THIEF]);
    assert_eq!(cluster.with(&[THIEF, WEB]), "a-thief h2");
    assert_eq!(cluster.codes(), ["SITE_CLAIM_REFUSED"]);
}

#[test]
fn path_is_held_for_its_service_and_a_partner_inherits_the_name() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.with(&[WEB, API]);
    assert_eq!([(); 3].map(|()| cluster.with(&[WEB])), ["api, web h1", "api, web h1", "web h1"]);

    cluster.with(&[WEB, API]);
    assert_eq!([(); 3].map(|()| cluster.with(&[API, THIEF])), ["api h2, web", "api h2, web", "api h2"]);
    assert_eq!(cluster.with(&[API, THIEF, WEB]), "api h2, web h1");
}

#[test]
fn delegation_consents_for_all_but_a_path_stays_with_its_first_service() {
    let mut cluster = delegated(r#"{"hosts":"all","share":true}"#);
    let all = [("h1", "web", Some("a.test")), API, ("h3", "ant", Some("host=a.test path=/api"))];
    cluster.with(&all[..1]);
    cluster.with(&all[..2]);
    assert_eq!(cluster.with(&all), "api h2, web h1");

    cluster.write(SitesEntryKind::Delegation, "*.test", r#"{"hosts":"all"}"#, None).unwrap();
    assert_eq!(cluster.with(&all), "web h1");
}

#[test]
fn paths_of_one_service_have_their_own_instances() {
    let pools = delegated(r#"{"hosts":"all"}"#).with(&[WEB, ("h2", "web", Some("host=a.test path=/ws"))]);
    assert!(pools.starts_with("web h1, web:path-") && pools.ends_with(" h2"), "{pools}");
}

#[test]
fn login_of_one_instance_holds_for_all_and_trusts_only_the_hosts_of_its_set() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    let rollout = [("h2", "web", Some("a.test")), ("h3", "web", Some("host=a.test settings=login"))];
    assert_eq!(cluster.with(&rollout), "");
    assert_eq!(cluster.codes(), ["SITE_CLOSED"]);

    cluster.write(SitesEntryKind::Settings, "login", LOGIN, Some(30_000)).unwrap();
    let all = [rollout, [("h1", "auth", None), ("h2", "auth", None)]].concat();
    assert_eq!(cluster.with(&all), "auth h1, web h2 h3");
    assert!(cluster.plan().problems[0].next.contains("site settings set login --hosts h1,h2"));

    assert_eq!(cluster.with(&all), "", "the trial has ended");
}

#[test]
fn claimant_cannot_pose_as_the_login_service() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.write(SitesEntryKind::Settings, "login", LOGIN, None).unwrap();
    assert_eq!(cluster.with(&[("h2", "auth", Some("host=a.test settings=login"))]), "auth");
}

#[test]
fn login_service_of_a_delegation_needs_no_claim() {
    let mut cluster = delegated(r#"{"hosts":"all","forward_auth":{"to":"auth","path":"/"}}"#);
    assert_eq!(cluster.with(&[("h1", "web", Some("a.test")), ("h2", "auth", None)]), "auth h2, web h1");
}

#[test]
fn defined_site_names_a_set_and_commands_warn_when_it_is_lost() {
    let mut cluster = Cluster::new();
    let site = r#"{"to":"nas","settings":"login"}"#;
    assert!(cluster.write(SitesEntryKind::Site, "a.test", site, None).unwrap_err().why.starts_with("settings: "));

    cluster.write(SitesEntryKind::Settings, "login", LOGIN, None).unwrap();
    cluster.write(SitesEntryKind::Site, "a.test", site, None).unwrap();
    assert_eq!(cluster.with(&[("h1", "nas", None), ("h1", "auth", None)]), "auth h1, nas h1");

    assert!(cluster.notes_of(SitesEntryKind::Site, "a.test", Some(r#"{"to":"nas"}"#)).contains("`forward_auth`"));
    assert!(
        cluster.notes_of(SitesEntryKind::Settings, "login", Some(r#"{"compress":true}"#)).contains("`forward_auth`")
    );
    assert!(cluster.notes_of(SitesEntryKind::Settings, "login", None).contains("refuse"));
}

#[test]
fn guard_of_another_proxy_closes_a_site_until_all_of_it_has_one() {
    for (keys, is_closed) in [
        (r#""rate_limit":{"rate":"1/s"}"#, true),
        (r#""deny_sources":"192.0.2.1""#, true),
        (r#""rule":[{"path":"/admin","sources":"10.0.0.0/8"}]"#, true),
        (r#""sources":"10.0.0.0/8""#, false),
    ] {
        let mut cluster = delegated(&format!(r#"{{"hosts":"all",{keys}}}"#));
        cluster.meta.insert(FOREIGN_GUARDS_META.to_owned(), "auth@file".to_owned());
        cluster.with(&[WEB]);
        assert_eq!(cluster.codes() == ["SITE_CLOSED"], is_closed, "{keys}");
        assert_eq!(cluster.answer("a.test", "/", [10, 0, 0, 1]) == Answer::Refused, is_closed, "{keys}");

        cluster.write(SitesEntryKind::Site, "b.example", &format!(r#"{{"to":"web",{keys}}}"#), None).unwrap();
        assert_eq!(cluster.answer("b.example", "/", [10, 0, 0, 1]) == Answer::Refused, is_closed, "{keys}");
    }
}

#[test]
fn change_that_would_close_a_defined_site_is_refused() {
    let mut cluster = Cluster::new();
    let site = |range| format!(r#"{{"to":"nas","settings":"lan","sources":"{range}"}}"#);
    cluster.write(SitesEntryKind::Settings, "lan", r#"{"sources":"10.0.0.0/8"}"#, None).unwrap();
    cluster.write(SitesEntryKind::Site, "a.test", &site("10.1.0.0/16"), None).unwrap();

    let of_site = cluster.write(SitesEntryKind::Site, "a.test", &site("192.0.2.0/24"), None);
    let of_set = cluster.write(SitesEntryKind::Settings, "lan", r#"{"sources":"192.0.2.0/24"}"#, None);
    for result in [of_site, of_set] {
        assert!(result.unwrap_err().why.starts_with("settings: a.test would refuse"));
    }
    assert_eq!(cluster.served("a.test"), "nas");
}

#[test]
fn claim_without_a_healthy_instance_is_listed_as_waiting_and_stays_from_the_proxy() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.instances = vec![("h2", "web", Some("a.test"))];
    cluster.unhealthy.insert("h2", None);
    let plan = cluster.plan();
    assert!(plan.list.sites[0].is_waiting && plan.site("a.test").unwrap().info.is_waiting);
    assert_eq!(plan.tables.sites, Some(Vec::new()));
    assert_eq!(plan.problems, [], "a start is not a fault");

    cluster.unhealthy.insert("h2", Some("refused"));
    let plan = cluster.plan();
    assert_eq!(plan.list.sites[0].notes, ["waiting: web has no healthy instance; on h2: refused"]);
    assert_eq!(cluster.codes(), ["SITE_WAITING"]);

    cluster.unhealthy.clear();
    assert!(!cluster.plan().list.sites[0].is_waiting);
    assert_eq!(cluster.plan().problems, []);
}

#[test]
fn unhealthy_instance_is_reported_on_its_host_also_without_a_proxy() {
    let mut cluster = Cluster::default();
    cluster.write(SitesEntryKind::Delegation, "*.test", r#"{"hosts":"all"}"#, None).unwrap();
    cluster.instances = vec![("h1", "web", Some("a.test"))];
    cluster.unhealthy.insert("h1", Some("refused"));
    assert_eq!(cluster.codes(), ["SITE_WAITING"]);

    cluster.instances.push(("h2", "web", Some("a.test")));
    assert_eq!(cluster.codes(), ["SITE_INSTANCE_FAILING"]);

    cluster.instances.pop();
    assert_eq!(cluster.codes(), ["SITE_UNSERVED"]);
}

//! Rights follow identities: a machine that joins under a removed host's name inherits nothing.

use anyhow::Result;
use overlay_control::api::{PROXY_NEEDED_FILE, call};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, wait_at_most, wait_for};
use overlay_tests::sites::await_problem;
use overlay_tests::{Certified, Lan, can_use, lab_name};
use overlay_wire::service::{HOSTS_META, Registration};

use crate::sites::advice::follow;

const ALL_RIGHTS: [&str; 6] = ["proxy", "site", "delegation", "public address", "egress", "rule"];
/// Longer than a new host takes to start its proxy and announce its addresses.
const SETTLING_TIME: std::time::Duration = std::time::Duration::from_secs(8);

struct Cluster(Certified);

impl Cluster {
    fn start(subject: &str) -> Result<Self> {
        let certified = Certified::standby(&lab_name(subject), Binaries::for_tests()?, 3)?;
        Lan::new(&certified.lab)?;
        certified.init("h1")?;
        certified.join("h2", "h1")?;
        certified.join("h3", "h1")?;
        certified.lab.wait_ready(MAX_WAIT)?;
        Ok(Self(certified))
    }

    fn ctl(&self, host: &str, words: &str) -> Result<String> {
        self.0.lab.ctl_ok(host, &words.split_whitespace().collect::<Vec<_>>())
    }

    fn own_policy(&self, host: &str, rules: &str) -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, rules)?;
        self.ctl(host, &format!("policy apply --local {}", file.path().display())).map(drop)
    }

    /// Removes h2, and lets its machine join with a new identity.
    fn replace_h2(&self, invitation: &[&str]) -> Result<()> {
        self.ctl("h2", "leave")?;
        self.ctl("h1", "node forget h2")?;
        let token = self.0.invite("h1", invitation)?;
        wait_for("h2 to join", MAX_WAIT, || self.ctl("h2", &format!("join {token} --name h2")).ok())?;
        self.0.lab.wait_ready(MAX_WAIT)?;
        Ok(())
    }

    /// Gives h2 an instance that claims a delegated name.
    fn add_shop_on_h2(&self) -> Result<()> {
        let mut instance = Registration::new("shop", self.0.status("h2")?.host.addresses[0], 8080);
        instance.meta.insert(HOSTS_META.to_owned(), "a.apps.test".to_owned());
        Ok(self.0.lab.control("h2")?.call(call::service::Register(Box::new(instance))).map(drop)?)
    }

    fn admits_h2(&self, host: &str, port: u16) -> bool {
        self.ctl(host, &format!("trace h2 {host} --port {port}")).is_ok()
    }

    /// The rights that h2 has, mostly as h1 sees them.
    fn rights(&self) -> Vec<&'static str> {
        let lab = &self.0.lab;
        let serves = |name: &str| {
            lab.control("h1")
                .unwrap()
                .call(call::site::Show { name: name.to_owned() })
                .is_ok_and(|site| site.info.instances > 0)
        };
        let edge = lab.status("h1").unwrap().edge;
        let announces = |name: &str| edge.iter().any(|address| address.name == name && address.announcer.is_some());
        let tables = lab.control("h1").unwrap().call(call::proxy::Watch { revision: 0, sites_revision: 0 }).unwrap();
        let gets_keys =
            tables.is_some_and(|tables| tables.peers.iter().any(|peer| peer.host.name == "h2" && !peer.id.is_empty()));

        let has = [
            gets_keys,
            serves("shop.test"),
            serves("a.apps.test"),
            announces("shop"),
            announces("mail"),
            self.admits_h2("h1", 22),
        ];
        ALL_RIGHTS.into_iter().zip(has).filter(|(_, has)| *has).map(|(right, _)| right).collect()
    }

    fn await_all_rights(&self) {
        assert!(wait_at_most(MAX_WAIT, || self.rights() == ALL_RIGHTS), "h2 has only {:?}", self.rights());
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn joiner_gets_the_rights_of_a_name_only_by_invitation_or_grant() -> Result<()> {
    if !can_use("identities", &[]) {
        return Ok(());
    }
    let cluster = Cluster::start("sid")?;
    let lab = &cluster.0.lab;
    lab.expect_problems(&["PROXY_DOWN"]);
    cluster.ctl("h1", "proxy add edge --hosts h1,h2")?;
    cluster.ctl("h1", "site add shop.test --to shop --hosts h2")?;
    cluster.ctl("h1", "site allow *.apps.test --hosts h2")?;
    cluster.ctl("h1", "service add shop -p 80 --public 192.0.2.81 --public-hosts h2")?;
    cluster.ctl("h1", "egress add mail --label role=mail --address 192.0.2.82 --hosts h2")?;
    cluster.own_policy(
        "h1",
        "allow tcp/22 from host:h2 to any\ndeny tcp/23 from host:h2 to any\nallow tcp/23 from any to any",
    )?;

    cluster.replace_h2(&[])?;
    cluster.add_shop_on_h2()?;
    assert!(!wait_at_most(SETTLING_TIME, || !cluster.rights().is_empty()), "h2 has {:?}", cluster.rights());
    assert!(!cluster.admits_h2("h1", 23), "a rule that refuses still applies");
    let wanted = lab.host("h2")?.path(&format!("/run/overlay/{PROXY_NEEDED_FILE}"));
    assert!(wait_at_most(MAX_WAIT, || !wanted.exists()));
    assert!(follow(lab, "h2", "NAME_NOT_GRANTED", &[])?.is_empty());
    cluster.await_all_rights();

    cluster.replace_h2(&["--name", "h2"])?;
    cluster.add_shop_on_h2()?;
    cluster.await_all_rights();

    // A host that is gone blocks no change to the definitions that name it.
    lab.expect_problems(&["ADDRESS_UNANNOUNCED", "SITE_UNSERVED", "POLICY_RULE"]);
    cluster.ctl("h1", "proxy set edge --public 192.0.2.83")?;
    cluster.ctl("h2", "leave")?;
    cluster.ctl("h1", "node forget h2")?;
    wait_for("h2 to be gone", MAX_WAIT, || cluster.ctl("h1", "peer show h2").err())?;
    cluster.ctl("h1", "proxy set edge --public 192.0.2.84")?;
    cluster.ctl("h1", "service set shop --public 192.0.2.85")?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn own_rules_remember_their_hosts_and_instances_across_a_restart() -> Result<()> {
    if !can_use("identities", &[]) {
        return Ok(());
    }
    let cluster = Cluster::start("sir")?;
    let lab = &cluster.0.lab;
    let client = lab.add_container("h3", "c1")?.v4;
    cluster.own_policy("h3", "allow tcp/22 from host:h2 to any\nreject tcp from any to service:db")?;
    assert!(cluster.admits_h2("h3", 22));
    cluster.replace_h2(&[])?;

    let reaches_db = || cluster.ctl("h3", &format!("trace {client} 192.0.2.100 --port 5432")).is_ok();
    assert!(reaches_db());
    cluster.ctl("h1", "instance add db 192.0.2.100:5432 --external --id db-1")?;
    assert!(wait_at_most(MAX_WAIT, || !reaches_db()));

    // No other host filters this flow, and none can say where the service is.
    lab.stop_daemon("h3")?;
    lab.stop_daemon("h1")?;
    lab.stop_daemon("h2")?;
    lab.start_daemon("h3")?;
    assert!(!wait_at_most(SETTLING_TIME, reaches_db));
    lab.start_daemon("h1")?;
    lab.start_daemon("h2")?;
    lab.wait_ready(MAX_WAIT)?;
    cluster.ctl("h1", "instance rm db-1")?;
    assert!(wait_at_most(MAX_WAIT, reaches_db));

    await_problem(lab, "h3", "NAME_NOT_GRANTED")?;
    assert!(!cluster.admits_h2("h3", 22));
    assert!(follow(lab, "h3", "NAME_NOT_GRANTED", &[])?.is_empty());
    assert!(cluster.admits_h2("h3", 22));

    cluster.ctl("h3", "route add 198.51.100.0/24")?;
    assert!(follow(lab, "h3", "ROUTE_NOT_GRANTED", &[])?.is_empty());
    lab.expect_problems(&["POLICY_RULE"]);
    Ok(())
}

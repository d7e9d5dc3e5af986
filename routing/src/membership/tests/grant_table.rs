//! Grants in the store, and certificates that disagree with them.

use std::sync::Arc;

use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionAuthor};
use overlay_wire::membership::GrantAction::{self, End, Give};
use rand_core::SeedableRng as _;

use super::*;
use crate::definitions::{DefinitionEdit, DefinitionEditor, DefinitionEntry, Definitions};

const LAN: &str = "192.168.7.0/24 to h1";
const WIDE: &str = "192.168.0.0/16 to h1";

/// An issuer with the members `h1` and `h2`, and a store.
struct Cluster {
    issuer: Issuer,
    certificates: BTreeMap<HostId, SignedCertificate>,
    definitions: Definitions,
    now: u64,
}

fn name(text: &str) -> GrantName {
    GrantName::parse(&DefinitionId::new(DefinitionKind::GRANT, text)).unwrap()
}

impl Cluster {
    fn new() -> Self {
        let issuer = Bench::new(&["10.42.0.0/16"]).issuer;
        let mut cluster = Self { issuer, certificates: BTreeMap::new(), definitions: Definitions::default(), now: NOW };
        cluster.admit(1, "h1");
        cluster.admit(2, "h2");
        cluster
    }

    fn admit(&mut self, number: u8, name: &str) {
        let pending = self.issuer.admit(&key(number).public(), name, &request(1), self.now).unwrap();
        self.certificates.insert(key(number).host_id(), self.issuer.commit(pending).unwrap());
    }

    fn table(&self) -> GrantTable {
        let certificates = self.certificates.iter().map(|(host, signed)| (*host, signed.certificate.clone()));
        GrantTable::new(&self.definitions, certificates, &self.issuer.settings().pool, self.now * 1000)
    }

    fn exported(&self) -> Vec<String> {
        self.table().keys().map(|key| key.name).collect()
    }

    fn plan(&self, changes: &[(&str, GrantAction)], trial_ms: Option<u64>) -> GrantPlan {
        let changes = changes.iter().map(|(text, action)| (name(text), *action)).collect();
        self.table().plan(&changes, &self.issuer.settings().pool, trial_ms)
    }

    fn store(&mut self, edits: Vec<DefinitionEdit>) {
        self.now += 10;
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(self.now);
        let author = VersionAuthor { host: key(200).host_id(), name: "first".to_owned() };
        let versions =
            DefinitionEditor::default().versions_for(edits, &self.definitions, &author, self.now * 1000, &mut rng);
        self.definitions
            .extend(versions.unwrap().into_iter().map(|version| Arc::new(DefinitionEntry::new(version, None))));
    }

    fn regrant(&mut self, host: HostId, prefix: Prefix, action: GrantAction) {
        let pending = self.issuer.regrant(&self.certificates[&host], prefix, action, self.now).unwrap();
        self.certificates.insert(host, self.issuer.commit(pending).unwrap());
    }

    fn reconcile(&mut self) {
        for GrantDifference { request, .. } in self.table().differences() {
            self.regrant(request.member, request.prefix, request.action);
        }
        assert_eq!(self.table().differences(), []);
    }

    fn apply(&mut self, changes: &[(&str, GrantAction)], trial_ms: Option<u64>) {
        let plan = self.plan(changes, trial_ms);
        assert_eq!(plan.obstacles, []);
        self.store(plan.edits);
        self.reconcile();
    }
}

#[test]
fn grant_in_a_certificate_alone_is_exported_unchanged_and_prunable() {
    let mut cluster = Cluster::new();
    cluster.regrant(key(1).host_id(), name(LAN).prefix, Give);
    assert_eq!(cluster.exported(), [LAN]);
    assert_eq!(cluster.plan(&[(LAN, Give)], None).edits, []);

    cluster.apply(&[(LAN, End)], None);
    assert_eq!(cluster.certificates[&key(1).host_id()].certificate.grants.len(), 1);
}

#[test]
fn lapsed_trial_of_a_wider_grant_brings_the_narrow_one_back() {
    let mut cluster = Cluster::new();
    cluster.regrant(key(1).host_id(), name(LAN).prefix, Give);
    cluster.apply(&[(WIDE, Give)], Some(60_000));
    assert_eq!(cluster.exported(), [WIDE]);

    cluster.now += 60;
    for difference in cluster.table().differences() {
        assert_eq!(difference.remedy(CertificateSigner::Unreachable), GrantRemedy::Reissue);
    }
    cluster.reconcile();
    assert_eq!(cluster.exported(), [LAN]);
}

#[test]
fn end_of_a_wider_grant_revives_no_concurrent_one_inside_it() {
    let mut cluster = Cluster::new();
    let concurrent = cluster.plan(&[(LAN, Give)], None).edits;
    cluster.apply(&[(WIDE, Give)], None);
    cluster.store(concurrent);
    assert_eq!(cluster.plan(&[(WIDE, Give)], None).edits, []);

    cluster.apply(&[(WIDE, End)], None);
    assert!(cluster.exported().is_empty());
}

#[test]
fn replaced_host_inherits_nothing_until_the_grant_is_given_again() {
    let mut cluster = Cluster::new();
    cluster.apply(&[(LAN, Give)], None);
    cluster.certificates.remove(&key(1).host_id());
    assert_eq!(cluster.plan(&[(LAN, Give)], None).obstacles, [(name(LAN), GrantObstacle::NoMember)]);

    cluster.admit(3, "h1");
    assert!(cluster.exported().is_empty());
    cluster.apply(&[(LAN, Give)], None);
    assert_eq!(cluster.exported(), [LAN]);
}

#[test]
fn old_certificate_is_reissued_whoever_signed_it() {
    let mut cluster = Cluster::new();
    cluster.apply(&[(LAN, Give)], None);
    let old = cluster.certificates.clone();
    cluster.apply(&[(LAN, End)], None);
    cluster.certificates = old;

    let difference = cluster.table().differences().remove(0);
    for signer in [CertificateSigner::Consulted, CertificateSigner::Unreachable] {
        assert_eq!(difference.remedy(signer), GrantRemedy::Reissue);
    }
}

#[test]
fn newer_certificate_is_undone_only_after_consulting_its_signer() {
    let mut cluster = Cluster::new();
    let host = key(1).host_id();
    cluster.apply(&[(LAN, Give)], None);
    cluster.regrant(host, name(LAN).prefix, End);

    let difference = cluster.table().differences().remove(0);
    assert_eq!(difference.remedy(CertificateSigner::Consulted), GrantRemedy::Reissue);
    assert_eq!(difference.remedy(CertificateSigner::Unreachable), GrantRemedy::Wait);

    cluster.store(cluster.table().record(host, name(LAN).prefix, &cluster.certificates[&host].certificate.grants));
    assert_eq!(cluster.table().differences(), []);
    assert!(cluster.exported().is_empty());
}

#[test]
fn overlaps_are_judged_after_all_changes() {
    let mut cluster = Cluster::new();
    let other = "192.168.0.0/16 to h2";
    cluster.apply(&[(LAN, Give)], None);

    let obstacles = cluster.plan(&[(other, Give), ("0.0.0.0/0 to h9", Give)], None).obstacles;
    assert!(matches!(obstacles[..], [(_, GrantObstacle::Refused(_)), (_, GrantObstacle::Refused(_))]));
    assert_eq!(cluster.plan(&[(other, Give), (LAN, End)], None).obstacles, []);
    assert_eq!(cluster.plan(&[(other, Give), (WIDE, Give)], None).obstacles, []);
}

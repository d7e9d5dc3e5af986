//! Two hosts race for a token with one use, while the issuer crashes, restarts and is restored from a snapshot.
//!
//! A ledger cannot tell that it is an old copy, so a restored issuer relies on a member that has heard of the admission. The model
//! includes the case without one, and checks that nothing else lets a second host in.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_routing::membership::{ClusterState, Issuer, JoinContext, JoinDecision, Joiner, TokenRequest};
use overlay_wire::membership::{MemberLabels, MemberRights, SignedCertificate};
use stateright::{Model, Property};

use super::hosts::{NOW, address, authority, certify, first_issuer, identity, terms};
use super::replay::{Machine, Replayed, StateId};
use super::{assert_holds, is_large};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Event {
    /// A host's request arrives, perhaps again.
    Join(u8),
    /// The same, and the issuer crashes between saving and answering.
    JoinAndCrash(u8),
    Restart,
    Snapshot,
    Restore,
    /// A member hears the version of the issuer's ledger.
    LedgerSpreads,
    /// It hears an admitted host's certificate.
    CertificateSpreads(u8),
    /// The issuer hears what that member has, and saves what it learns.
    IssuerHears,
}

#[derive(Default, PartialEq, Eq, Hash)]
struct View {
    /// The hosts that have received a certificate.
    admitted: BTreeSet<u8>,
    /// Whether the issuer has handled a request while it had lost an admission and no member had told it.
    has_acted_blindly: bool,
    has_refused_after_restore: bool,
    restores: u8,
    is_blind: bool,
    disk: Vec<u8>,
    snapshot: Option<(Vec<u8>, BTreeSet<u8>)>,
    /// The admissions that the ledger on disk has, or has been warned of.
    in_ledger: BTreeSet<u8>,
    members_version: Option<u64>,
    members_certificates: BTreeSet<u8>,
    /// The admissions that the member has evidence of.
    witnessed: BTreeSet<u8>,
    /// The member's knowledge as this run of the issuer last heard it.
    heard: Option<(Option<u64>, BTreeSet<u8>)>,
}

struct Race {
    ledger: Vec<u8>,
    requests: BTreeMap<u8, Vec<u8>>,
    own: SignedCertificate,
}

impl Race {
    fn new(joiners: &[u8]) -> Self {
        let mut issuer = first_issuer();
        let request = TokenRequest {
            uses: 1,
            ttl_secs: 3600,
            labels: MemberLabels::new(),
            rights: MemberRights::NONE,
            name: None,
            subnets: Vec::new(),
            allow: Vec::new(),
        };
        let pending = issuer.invite(request, &identity(1).public(), &[address(1)], &[7; 24], NOW).unwrap();
        let token = issuer.commit(pending).unwrap();
        let request_of = |host: &u8| {
            let timeout = Duration::from_secs(60);
            let joiner =
                Joiner::new(token.clone(), &identity(*host), &format!("h{host}"), [*host; 32], Instant::now(), timeout);
            (*host, joiner.unwrap().poll_transmit().unwrap().bytes)
        };
        Self {
            ledger: issuer.state_bytes().to_vec(),
            requests: joiners.iter().map(request_of).collect(),
            own: certify('A', terms(1)),
        }
    }

    /// Saves and returns the certificate that a host's request gets, if any.
    fn join(&self, issuer: &mut Issuer, host: u8) -> Option<SignedCertificate> {
        let context = JoinContext {
            identity: &identity(1),
            certificate: &self.own,
            endpoints: &[address(1)],
            names: &BTreeMap::new(),
            revoked: &BTreeSet::new(),
            trusted: &[authority('A').public()],
            unix_now: NOW,
            nonce: [0; 24],
        };
        match issuer.handle_join(&self.requests[&host], &context) {
            JoinDecision::Silent(why) => panic!("a genuine request is met with silence: {why:?}"),
            JoinDecision::Answer { certificate, .. } => certificate.map(|signed| *signed),
            JoinDecision::Admit { pending, certificate, .. } => issuer.commit(pending).map(|_| *certificate).ok(),
        }
    }
}

impl Machine for Race {
    type Input = Event;
    type View = View;

    fn run(&self, events: &[Event]) -> View {
        let mut issuer = Issuer::restore(&self.ledger).unwrap();
        let mut view = View { disk: self.ledger.clone(), ..View::default() };
        let mut certificates = BTreeMap::new();
        let mut member = ClusterState { host: Some(identity(1).host_id()), ..ClusterState::default() };

        for event in events {
            match *event {
                Event::Join(host) | Event::JoinAndCrash(host) => {
                    view.has_acted_blindly |= !view.admitted.is_subset(&view.in_ledger);
                    let generation = issuer.generation();
                    match self.join(&mut issuer, host) {
                        Some(certificate) if *event == Event::Join(host) => {
                            view.admitted.insert(host);
                            view.in_ledger.insert(host);
                            certificates.insert(host, certificate);
                        }
                        Some(_) => _ = view.in_ledger.insert(host),
                        None => view.has_refused_after_restore |= view.is_blind,
                    }
                    if issuer.generation() != generation {
                        view.disk = issuer.state_bytes().to_vec();
                    }
                }
                Event::Restart => {}
                Event::Snapshot => view.snapshot = Some((view.disk.clone(), view.in_ledger.clone())),
                Event::Restore => {
                    (view.disk, view.in_ledger) = view.snapshot.clone().unwrap();
                    view.is_blind |= !view.admitted.is_subset(&view.in_ledger);
                    view.restores += 1;
                }
                Event::LedgerSpreads if view.members_version < Some(issuer.generation()) => {
                    view.members_version = Some(issuer.generation());
                    view.witnessed.extend(&view.in_ledger);
                    member.own = Some(issuer.said());
                }
                Event::LedgerSpreads => {}
                Event::CertificateSpreads(host) => {
                    view.members_certificates.insert(host);
                    view.witnessed.insert(host);
                    member.certificates.push((identity(host).host_id(), certificates[&host].clone()));
                }
                Event::IssuerHears => {
                    issuer.hear(member.clone());
                    if let Some(pending) = issuer.catch_up() {
                        issuer.commit(pending).unwrap();
                        view.disk = issuer.state_bytes().to_vec();
                    }
                    view.in_ledger.extend(&view.witnessed);
                    view.heard = Some((view.members_version, view.members_certificates.clone()));
                }
            }
            if matches!(event, Event::JoinAndCrash(_) | Event::Restart | Event::Restore) {
                issuer = Issuer::restore(&view.disk).unwrap();
                view.heard = None;
            }
        }
        view
    }
}

struct TokenModel {
    race: Replayed<Race>,
    joiners: &'static [u8],
    max_restores: u8,
}

impl Model for TokenModel {
    type State = StateId;
    type Action = Event;

    fn init_states(&self) -> Vec<StateId> {
        vec![StateId::default()]
    }

    fn actions(&self, state: &StateId, actions: &mut Vec<Event>) {
        let view = self.race.view(*state);
        // Nothing is promised from there on.
        if view.has_acted_blindly {
            return;
        }
        actions.extend([Event::Restart, Event::LedgerSpreads, Event::IssuerHears]);
        actions.extend(self.joiners.iter().flat_map(|host| [Event::Join(*host), Event::JoinAndCrash(*host)]));
        actions
            .extend(view.admitted.difference(&view.members_certificates).map(|host| Event::CertificateSpreads(*host)));
        if view.restores < self.max_restores {
            actions.push(if view.snapshot.is_some() { Event::Restore } else { Event::Snapshot });
        }
    }

    fn next_state(&self, state: &StateId, event: Event) -> Option<StateId> {
        self.race.step(*state, event)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a single-use token admits one host", |model, state| {
                let view = model.race.view(*state);
                view.admitted.len() <= 1 || view.has_acted_blindly
            }),
            Property::<Self>::sometimes("a restored issuer that has heard a member refuses", |model, state| {
                let view = model.race.view(*state);
                view.has_refused_after_restore && !view.has_acted_blindly
            }),
            Property::<Self>::sometimes("one that has heard none admits a second host", |model, state| {
                model.race.view(*state).admitted.len() == 2
            }),
        ]
    }
}

#[test]
fn single_use_token_admits_one_host_in_every_order_of_crashes_and_restores() {
    let (joiners, max_restores): (&[u8], u8) = if is_large() { (&[2, 3, 4], 3) } else { (&[2, 3], 1) };
    assert_holds(TokenModel { race: Replayed::new(Race::new(joiners)), joiners, max_restores });
}

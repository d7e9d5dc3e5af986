//! The parts of a daemon around gossip that this scenario needs: the issuer's task, the joiner's, and the saved membership.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use overlay_routing::gossip::{Gossip, GossipEvent, MemberIntroduction, MembershipConfig};
use overlay_routing::identity::IdentityPublic;
use overlay_routing::membership::{
    Issuer, IssuerError, JoinContext, JoinDecision, JoinEvent, Joiner, PendingChange, TokenRequest, ca_id,
};
use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::{CaId, JoinAdmission, MemberLabels, MemberRights, SignedCertificate};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use crate::sim::cast;
use crate::sim::disk::{Damage, WALL_CLOCK_START};
use crate::sim::errors::REVOKED;
use crate::sim::fault::Fault;
use crate::sim::link::{below, chance};
use crate::sim::node::Role;
use crate::sim::scenario::Request;
use crate::sim::violation::Violation;
use crate::sim::world::{Members, Settings, Start, World};

const STEP: Duration = Duration::from_millis(100);
/// Long enough for the last datagrams of the run before to arrive.
const RESTART_TIME: Duration = Duration::from_millis(200);
/// Long enough for a renewal whose requests were lost to reach its longest pause.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

type Step = Result<(), Box<Violation>>;

pub(super) struct AuthorityCluster {
    pub(super) world: World,
    issuer_host: usize,
    /// The time by which all wall clocks were put forward.
    skipped: Duration,
    /// The decisions of each host so far.
    decisions: Vec<Decisions>,
    /// The hostile member's certificate, which it repeats until all have it.
    liars_certificate: Option<Record>,
    liars_record: Record,
    rng: ChaCha8Rng,
    pub(super) joins: u64,
    pub(super) renewals: u64,
    pub(super) crashes: u64,
}

#[derive(Clone, Default)]
struct Decisions {
    trusted: BTreeSet<CaId>,
    retired: BTreeSet<CaId>,
    revoked: BTreeSet<HostId>,
    recovery_version: Option<u64>,
}

impl AuthorityCluster {
    pub(super) fn new(request: &Request) -> Result<Self, Box<Violation>> {
        let mut world =
            World::new(Settings { members: Members::WithJoiners, ..request.settings(Start::Introduced, 1) })?;
        world.let_liars_lie(false);
        world.referee.expect_error(REVOKED);
        Ok(Self {
            liars_record: host_record(&world, request.nodes - 1, 0),
            world,
            issuer_host: 0,
            skipped: Duration::ZERO,
            decisions: vec![Decisions::default(); request.nodes],
            liars_certificate: None,
            rng: ChaCha8Rng::seed_from_u64(request.seed ^ 29),
            joins: 0,
            renewals: 0,
            crashes: 0,
        })
    }

    pub(super) fn unix(&self) -> u64 {
        WALL_CLOCK_START / 1000 + (self.world.now() + self.skipped).as_secs()
    }

    pub(super) fn liar(&self) -> usize {
        self.world.nodes.len() - 1
    }

    /// The running hosts that the owner has not revoked.
    pub(super) fn rightful(&self) -> Vec<usize> {
        let is_rightful =
            |host: &usize| self.world.nodes[*host].engine().is_some() && !self.world.referee.is_revoked(*host);
        (0..self.liar()).filter(is_rightful).collect()
    }

    pub(super) fn engines(&self) -> impl Iterator<Item = &Gossip> {
        self.rightful().into_iter().filter_map(|host| self.world.nodes[host].engine())
    }

    pub(super) fn with_host(&mut self, host: usize, act: impl FnOnce(&mut Gossip, Instant)) -> Step {
        let now = self.now();
        if let Some(gossip) = self.world.nodes[host].engine_mut() {
            act(gossip, now);
        }
        self.world.drain(host)
    }

    /// Publishes records on the issuer's host.
    pub(super) fn publish(&mut self, records: Vec<Record>) -> Step {
        self.world.referee.authority_signed(&records);
        self.with_host(self.issuer_host, |gossip, now| gossip.publish_authority(records, now))
    }

    /// Has the hostile member send records, and from now on show a certificate.
    pub(super) fn forge(&mut self, mut records: Vec<Record>, certificate: Option<SignedCertificate>) -> Step {
        self.world.referee.authority_signed(&records);
        let index = self.liar();
        let Role::Liar(liar) = &mut self.world.nodes[index].role else { return Ok(()) };
        if let Some(certificate) = certificate {
            self.liars_certificate = Some(liar.certificate_record(&certificate));
        }
        records.extend(self.liars_certificate.clone());
        for (address, bytes) in liar.spread(&records) {
            self.world.carry(index, address, bytes);
        }
        Ok(())
    }

    pub(super) fn change_issuer(
        &mut self,
        change: impl FnOnce(&Issuer, &[HostId]) -> Result<PendingChange<Vec<Record>>, IssuerError>,
    ) -> Step {
        let revoked = Vec::from_iter(self.listen().revoked().iter().copied());
        let pending = change(&self.world.issuer, &revoked).expect("the scenario keeps the order of a rotation");
        let records = self.commit(pending);
        self.publish(records)
    }

    /// Moves the role to another host. The stolen one counts as revoked from now on.
    pub(super) fn replace_issuer(&mut self, host: usize, issuer: Issuer) {
        self.world.referee.revoked(self.issuer_host, &[]);
        self.world.issuer_work.clear();
        self.world.issuer = issuer;
        self.issuer_host = host;
    }

    pub(super) fn renew(&mut self, held: &SignedCertificate) -> Option<SignedCertificate> {
        self.listen();
        let pending = self.world.issuer.renew(held, self.unix()).ok()?;
        self.renewals += 1;
        Some(self.commit(pending))
    }

    pub(super) fn renew_issuer(&mut self) -> Step {
        let held = self.listen().certificate().cloned();
        let renewed = held.and_then(|held| self.renew(&held)).expect("the issuer knows its own certificate");
        self.with_host(self.issuer_host, |gossip, now| gossip.set_certificate(renewed, now).expect("it is its own"))
    }

    /// Makes a token, and has a host begin to redeem it.
    pub(super) fn join(&mut self, host: usize) -> Step {
        let request = TokenRequest {
            uses: 1,
            ttl_secs: 3600,
            labels: MemberLabels::new(),
            rights: MemberRights::NONE,
            name: None,
            subnets: vec![cast::subnet(host)],
            allow: Vec::new(),
        };
        let mut random = [0; 24];
        self.rng.fill_bytes(&mut random);
        self.listen();
        let issuer = cast::identity(self.issuer_host).public();
        let pending =
            self.world.issuer.invite(request, &issuer, &[cast::address(self.issuer_host)], &random, self.unix());
        let token = self.commit(pending.expect("the host's subnet is free"));

        let name = cast::own_host(host).name;
        let joiner =
            Joiner::new(token, &cast::identity(host), &name, self.world.draw_seed(), self.now(), SETTLE_TIMEOUT);
        self.world.nodes[host].role = Role::Joining(Box::new(joiner.expect("the name is valid")));
        self.run_for(STEP)
    }

    pub(super) fn advance_clocks(&mut self, by: Duration) -> Step {
        self.skipped += by;
        let unix = self.unix();
        (0..self.liar()).try_for_each(|host| self.with_host(host, |gossip, now| gossip.set_unix_time(unix, now)))
    }

    /// Splits the cluster for some seconds, and restarts a few hosts meanwhile.
    pub(super) fn disturb(&mut self) -> Step {
        let sides = (0..self.world.nodes.len()).map(|_| u8::from(chance(&mut self.rng, 0.3))).collect();
        self.world.apply(Fault::Partition(sides))?;
        for _ in 0..2 {
            let pause = STEP * below(&mut self.rng, 40) as u32;
            self.run_for(pause)?;
            let hosts = self.rightful();
            let host = hosts[below(&mut self.rng, hosts.len())];
            self.restart(host)?;
        }
        self.run_for(Duration::from_secs(1))?;
        self.world.apply(Fault::Heal)
    }

    /// Kills a host and starts it from what its daemon has saved, which includes the addresses that its first start had.
    pub(super) fn restart(&mut self, host: usize) -> Step {
        let Some(gossip) = self.world.nodes[host].engine() else { return Ok(()) };
        let members = gossip.members();
        let introductions = members.iter().filter_map(|member| {
            Some(MemberIntroduction {
                certificate: member.authority.certificate()?.clone(),
                endpoints: member.candidates.clone(),
            })
        });
        let saved = MembershipConfig {
            trusted: gossip.trusted().to_vec(),
            certificate: gossip.certificate().cloned(),
            introductions: introductions.collect(),
            remembered: gossip.records_to_save(),
            is_issuer: host == self.issuer_host,
            ..MembershipConfig::default()
        };
        self.crashes += 1;
        self.world.apply(Fault::Crash(host, Damage::None))?;
        self.world.run_for(RESTART_TIME)?;
        self.boot(host, MembershipConfig { unix_now: self.unix(), ..saved })
    }

    /// Runs until nobody is joining, and all rightful hosts have the same records and satisfy a condition.
    pub(super) fn settle(&mut self, what: &str, is_done: impl Fn(&Gossip) -> bool) -> Step {
        let deadline = self.world.now() + SETTLE_TIMEOUT;
        loop {
            let is_joining = self.world.nodes.iter().any(|node| matches!(node.role, Role::Joining(_)));
            if !is_joining && self.world.same_records() && self.engines().all(&is_done) {
                return self.world.require_equal_tables();
            }
            if self.world.now() >= deadline {
                let behind = self.engines().filter(|gossip| !is_done(gossip));
                let names: Vec<&str> = behind.map(|gossip| gossip.own_host().name.as_str()).collect();
                return Err(self.world.violation(("S31", format!("{what} did not settle; behind: {names:?}"))));
            }
            self.forge(Vec::new(), None)?;
            self.run_for(5 * STEP)?;
        }
    }

    pub(super) fn run_for(&mut self, length: Duration) -> Step {
        let end = self.world.now() + length;
        while self.world.now() < end {
            self.world.run_for(STEP)?;
            for event in std::mem::take(&mut self.world.issuer_work) {
                self.serve(event)?;
            }
            cast::JOINERS.into_iter().try_for_each(|host| self.drive_joiner(host))?;
            self.rightful().into_iter().try_for_each(|host| self.check(host))?;
        }
        Ok(())
    }

    fn now(&self) -> Instant {
        self.world.base + self.world.now()
    }

    fn boot(&mut self, host: usize, saved: MembershipConfig) -> Step {
        self.world.nodes[host].role = Role::Dead;
        self.world.nodes[host].disk.membership = Some(saved);
        self.world.apply(Fault::Boot(host))?;

        // The hostile member makes no first contacts, so the two are given each other's HOST records.
        let liars_record = self.liars_record.clone();
        self.with_host(host, |gossip, now| gossip.publish_authority(vec![liars_record], now))?;
        let own = host_record(&self.world, host, host);
        if let Some(Role::Liar(liar)) = self.world.nodes.last_mut().map(|node| &mut node.role) {
            liar.note_host(&own);
        }
        Ok(())
    }

    /// Tells the issuer what its host has heard, and returns that host.
    fn listen(&mut self) -> &Gossip {
        let gossip = self.world.nodes[self.issuer_host].engine().expect("nothing is asked of it during a restart");
        self.world.issuer.hear(gossip.heard());
        gossip
    }

    fn commit<T>(&mut self, pending: PendingChange<T>) -> T {
        self.world.issuer.commit(pending).expect("nobody else changes the issuer")
    }

    fn serve(&mut self, event: GossipEvent) -> Step {
        match event {
            GossipEvent::CertificateRequested { host, nonce, held } => {
                let Some(renewed) = self.renew(&held) else { return Ok(()) };
                self.with_host(self.issuer_host, |gossip, now| {
                    gossip.answer_certificate_request(host, nonce, renewed, now)
                })
            }
            GossipEvent::JoinReceived { from, datagram } => {
                let Some(answer) = self.decide_join(&datagram) else { return Ok(()) };
                self.with_host(self.issuer_host, |gossip, now| gossip.answer_join(from, answer, None, now))
            }
            _ => Ok(()),
        }
    }

    fn decide_join(&mut self, datagram: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = [0; 24];
        self.rng.fill_bytes(&mut nonce);
        self.listen();
        let gossip = self.world.nodes[self.issuer_host].engine()?;
        let context = JoinContext {
            identity: &cast::identity(self.issuer_host),
            certificate: gossip.certificate()?,
            endpoints: &[cast::address(self.issuer_host)],
            names: &gossip.members().into_iter().map(|member| (member.name, member.host)).collect(),
            revoked: gossip.revoked(),
            trusted: gossip.trusted(),
            unix_now: self.unix(),
            nonce,
        };
        match self.world.issuer.handle_join(datagram, &context) {
            JoinDecision::Silent(_) => None,
            JoinDecision::Answer { datagram, .. } => Some(datagram),
            JoinDecision::Admit { pending, .. } => Some(self.commit(pending)),
        }
    }

    fn drive_joiner(&mut self, host: usize) -> Step {
        let now = self.now();
        let Role::Joining(joiner) = &mut self.world.nodes[host].role else { return Ok(()) };
        joiner.handle_timeout(now);
        let event = joiner.poll_event();
        for transmit in std::iter::from_fn(|| joiner.poll_transmit()).collect::<Vec<_>>() {
            self.world.carry(host, transmit.to, transmit.bytes);
        }

        match event {
            None => Ok(()),
            Some(JoinEvent::Admitted(admission)) => {
                let JoinAdmission { ca, other_ca, certificate, issuer, endpoints, .. } = *admission;
                let keys = [ca].into_iter().chain(other_ca).filter_map(|key| IdentityPublic::from_bytes(&key).ok());
                let joined = MembershipConfig {
                    unix_now: self.unix(),
                    trusted: keys.collect(),
                    certificate: Some(certificate),
                    introductions: vec![MemberIntroduction { certificate: issuer, endpoints }],
                    ..MembershipConfig::default()
                };
                self.joins += 1;
                self.boot(host, joined)
            }
            Some(other) => Err(self.world.violation(("S31", format!("h{} did not join: {other:?}", host + 1)))),
        }
    }

    /// S29 and S30.
    fn check(&mut self, host: usize) -> Step {
        let Some(gossip) = self.world.nodes[host].engine() else { return Ok(()) };
        let before = &mut self.decisions[host];
        let recovery_version = gossip.authority_view().recovery_statement.map(|statement| statement.version);
        if before.recovery_version.is_some() && recovery_version > before.recovery_version {
            before.revoked.clear();
        }
        before.recovery_version = recovery_version;

        let trusted: BTreeSet<CaId> = gossip.trusted().iter().map(ca_id).collect();
        before.retired.extend(before.trusted.difference(&trusted));
        before.trusted = trusted;
        let broken = if let Some(key) = before.trusted.intersection(&before.retired).next() {
            ("S29", format!("h{} trusts the retired key {key} again", host + 1))
        } else if let Some(out) = before.revoked.difference(gossip.revoked()).next() {
            ("S30", format!("h{} has forgotten that {out} is revoked", host + 1))
        } else {
            before.revoked.clone_from(gossip.revoked());
            return Ok(());
        };
        Err(self.world.violation(broken))
    }
}

/// The HOST record of one host, as another has it.
fn host_record(world: &World, of: usize, at: usize) -> Record {
    let key = RecordKey { owner: cast::identity(of).host_id(), kind: RecordKind::HOST, shard: 0 };
    world.nodes[at].engine().and_then(|gossip| gossip.record(&key)).expect("the host runs and knows it").clone()
}

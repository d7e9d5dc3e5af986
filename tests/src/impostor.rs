//! A member's gossip without its daemon: the real state machine with a host's saved identity and certificate. It sends records that
//! no daemon of this release would.

use anyhow::{Context as _, Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use overlay_config::secret::read_key;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, netns, wait_for};
use overlay_routing::definitions::DefinitionEntry;
use overlay_routing::gossip::{DeliveryOutcome, Gossip, GossipConfig, MembershipConfig, OwnHost, cluster_id};
use overlay_routing::identity::{IdentityKey, IdentityPublic};
use overlay_routing::policy::stored;
use overlay_wire::definition::message::OfferAck;
use overlay_wire::definition::{DefinitionVersion, VersionAuthor, VersionSignature};
use overlay_wire::gossip::codec::Reader;
use overlay_wire::gossip::{Record, RecordKind};
use overlay_wire::membership::SignedCertificate;
use overlay_wire::{Encapsulation, HostId, Mtu};
use rand_core::{Rng as _, UnwrapErr};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A host's saved membership as JSON; `None` before it is written.
pub fn kept_membership(lab: &Lab, host: &str) -> Option<serde_json::Value> {
    let whole = ["membership.a", "membership.b"].into_iter().filter_map(|file| {
        let bytes = std::fs::read(lab.host(host).ok()?.path("/var/lib/overlay").join(file)).ok()?;
        // Behind the head of a state file, which holds the generation at its tenth byte.
        let generation = u64::from_be_bytes(bytes.get(10..18)?.try_into().ok()?);
        Some((generation, serde_json::from_slice(bytes.get(54..)?).ok()?))
    });
    whole.max_by_key(|(generation, _)| *generation).map(|(_, kept)| kept)
}

/// The records that a host keeps.
pub fn kept_records(kept: &serde_json::Value) -> Vec<Record> {
    let records = kept["records"].as_array().cloned().unwrap_or_default();
    let bytes = records.iter().filter_map(|text| STANDARD.decode(text.as_str()?).ok());
    bytes.filter_map(|bytes| Record::decode(&mut Reader::new(&bytes)).ok()).collect()
}

/// The gossip state machine of one member, on a socket in its namespace.
pub struct Impostor {
    /// The state machine.
    pub gossip: Gossip,
    identity: IdentityKey,
    cluster: [u8; 32],
    socket: UdpSocket,
}

impl Impostor {
    /// Takes the place of a host whose daemon does not run.
    pub fn of(lab: &Lab, host: &str) -> Result<Impostor> {
        let kept = kept_membership(lab, host).ok_or_else(|| anyhow!("{host} keeps no membership"))?;
        let directory = lab.host(host)?.path("/var/lib/overlay");
        let identity = IdentityKey::from_bytes(&*read_key(&directory.join("identity.key"))?);
        let name = kept["cluster"].as_str().context("a cluster")?;
        let cluster = cluster_id(name);
        let decoded = |value: &serde_json::Value| STANDARD.decode(value.as_str().unwrap_or_default());
        let certificate = SignedCertificate::decode(&decoded(&kept["certificate"])?).context("a certificate")?;
        let trusted = kept["authorities"].as_array().context("authorities")?.iter();
        let trusted: Vec<IdentityPublic> = trusted
            .filter_map(|text| <[u8; 32]>::try_from(STANDARD.decode(text.as_str()?).ok()?).ok())
            .filter_map(|key| IdentityPublic::from_bytes(&key).ok())
            .collect();
        let port = kept["listen_port"].as_u64().context("a port")? as u16;
        let address = SocketAddr::new(lab.host(host)?.underlay_v4().into(), port);
        let namespace = lab.host(host)?.view().namespace().to_owned();
        let socket = netns::within(&namespace, || UdpSocket::bind(address).with_context(|| format!("{address}")))?;
        socket.set_read_timeout(Some(Duration::from_millis(20)))?;
        let (mut seed, now) = ([0; 32], Instant::now());
        UnwrapErr(SysRng).fill_bytes(&mut seed);
        let unix = SystemTime::now().duration_since(UNIX_EPOCH)?;
        // As a start of the daemon now would have: above every run before, below every later one.
        let epoch = unix.as_millis() as u64;
        let own = OwnHost {
            name: host.to_owned(),
            endpoints: vec![address],
            wireguard_key: [9; 32],
            encapsulation: Encapsulation::Wireguard,
            mtu: Mtu::ETHERNET,
            features: 0,
            software: "other".to_owned(),
            prefixes: Vec::new(),
        };
        let config = GossipConfig {
            identity: IdentityKey::from_bytes(&identity.to_bytes()),
            cluster,
            own,
            members: Vec::new(),
            foreign: Vec::new(),
        };
        let mut gossip = Gossip::new(config, seed, now, epoch)?;
        let membership = MembershipConfig {
            unix_now: unix.as_secs(),
            trusted,
            certificate: Some(certificate),
            remembered: kept_records(&kept),
            ..MembershipConfig::default()
        };
        gossip.set_membership(membership, now)?;
        Ok(Impostor { gossip, identity, cluster, socket })
    }

    /// The host it speaks for.
    pub fn host(&self) -> HostId {
        self.identity.host_id()
    }

    /// Starts again as a host that still trusts a retired key, and so hands a record of that key to each member that answers.
    pub fn misuse(&mut self, cluster: [u8; 32], retired: IdentityPublic, record: Record) -> Result<()> {
        let mut remembered = self.gossip.records_to_save();
        remembered.retain(|record| matches!(record.key.kind, RecordKind::CERTIFICATE | RecordKind::HOST));
        remembered.push(record);
        let unix = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let membership = MembershipConfig {
            unix_now: unix.as_secs(),
            trusted: [&[retired], self.gossip.trusted()].concat(),
            certificate: self.gossip.certificate().cloned(),
            remembered,
            ..MembershipConfig::default()
        };

        let identity = IdentityKey::from_bytes(&self.identity.to_bytes());
        let own = self.gossip.own_host().clone();
        let config = GossipConfig { identity, cluster, own, members: Vec::new(), foreign: Vec::new() };
        let mut seed = [0; 32];
        UnwrapErr(SysRng).fill_bytes(&mut seed);
        self.gossip = Gossip::new(config, seed, Instant::now(), unix.as_millis() as u64)?;
        Ok(self.gossip.set_membership(membership, Instant::now())?)
    }

    /// Signs a policy's document with the host's key, in the name of `signer`. Returns the answers, once this many members give one.
    pub fn offer_policy(
        &mut self,
        signer: HostId,
        revision: u64,
        document: &str,
        members: usize,
    ) -> Result<Vec<OfferAck>> {
        let at_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
        let version = DefinitionVersion {
            key: stored::key(),
            rank: revision,
            content: stored::content(document),
            history: Vec::new(),
            imported_rank: revision,
            is_dismissed: false,
            at_ms,
            author: VersionAuthor { host: signer, name: self.gossip.own_host().name.clone() },
        };
        let mut bytes = [[0; 32]; 2];
        bytes.as_flattened_mut().copy_from_slice(&self.identity.sign(&version.signed_bytes(&self.cluster, at_ms)));
        let entry = Arc::new(DefinitionEntry::new(version, Some(VersionSignature { signer, at_ms, bytes })));

        self.gossip.set_wall_clock(at_ms, Instant::now());
        self.gossip.commit_definitions(vec![Arc::clone(&entry)], Instant::now());
        let (answers, _) = wait_for("the members to answer the offer", MAX_WAIT, || {
            self.turn();
            let answer = |outcome| if let DeliveryOutcome::Confirmed(answer) = outcome { Some(answer) } else { None };
            let answers: Vec<OfferAck> = self.gossip.deliveries()?.into_values().filter_map(answer).collect();
            if answers.len() < members {
                // Some were not reachable yet.
                self.gossip.commit_definitions(vec![Arc::clone(&entry)], Instant::now());
                return None;
            }
            Some(answers)
        })?;
        Ok(answers)
    }

    /// Sends pending datagrams, and receives for a moment.
    pub fn turn(&mut self) {
        let now = Instant::now();
        if self.gossip.poll_timeout().is_some_and(|due| due <= now) {
            self.gossip.handle_timeout(now);
        }
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = self.socket.recv_from(&mut buffer) {
            self.gossip.handle_datagram(from, &buffer[..length], Instant::now());
            self.flush();
        }
        self.flush();
    }

    fn flush(&mut self) {
        while self.gossip.poll_event().is_some() {}
        while let Some(transmit) = self.gossip.poll_transmit() {
            // A failed send counts as a lost datagram.
            let _ = self.socket.send_to(&transmit.bytes, transmit.to);
        }
    }
}

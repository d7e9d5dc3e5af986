//! Requests about devices.

mod area;
mod endpoint;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_config::PublicKey;
use overlay_control::api::{
    BaseVersion, ChangeSet, DefinitionChange, DeviceAdded, DeviceExpiry, DeviceInfo, DeviceList, DeviceRequest,
    DeviceStatus, DeviceTunnel, Done, NewDevice, Response,
};
use overlay_control::{ApiError, Code};
use overlay_definitions::bans::ban_keys_of;
use overlay_definitions::trial::possible_texts;
use overlay_director::devices::{DeviceState, KnownDevice, check_name};
use overlay_director::{HostKind, StoredText as _};
use overlay_routing::definitions::DefinitionEdit;
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;

pub(crate) use self::area::DeviceArea;
use crate::devices::{DeviceContacts, DeviceReservations, DeviceTask};
use crate::health::events::EventLog;
use crate::process::clock::unix_ms;
use crate::requests::endpoints::dns::DnsRequests;
use crate::requests::writing::{DefinitionArea as _, DefinitionWriter, WriteTransaction};
use crate::requests::{done, not_found};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::DaemonSettings;

const UNCHANGED: &str = "nothing was changed";

#[derive(Debug)]
pub(crate) struct DeviceRequests {
    pub(crate) contacts: Arc<DeviceContacts>,
    pub(crate) device_area: Arc<DeviceArea>,
    pub(crate) device_task: Arc<DeviceTask>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) name_requests: Arc<DnsRequests>,
    pub(crate) reservations: Arc<DeviceReservations>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl DeviceRequests {
    pub(crate) async fn handle(&self, request: DeviceRequest) -> Result<Response, ApiError> {
        match request {
            DeviceRequest::List => Ok(Response::Devices(self.list())),
            DeviceRequest::Tunnel => Ok(Response::DeviceTunnel(self.tunnel())),
            DeviceRequest::Add(device) => self.add(device).await.map(Response::DeviceAdded),
            DeviceRequest::Set { name, networks, expiry } => self.set(&name, networks, expiry).await,
            DeviceRequest::Remove { name, public_key } => self.remove(&name, public_key).await,
        }
    }

    async fn add(&self, requested: NewDevice) -> Result<DeviceAdded, ApiError> {
        let NewDevice { name, public_key, networks, expiry } = requested;
        self.check_host()?;
        check_name(&name)?;

        let key = DefinitionId::new(DefinitionKind::DEVICE, &name);
        let transaction = self.writer.begin().await?;
        if transaction.current.text(&key, unix_ms()).is_some() {
            let why = "a new key would lock the present device out";
            let next = format!(
                "change it with `overlayctl device set`, or run `overlayctl device rm {}` first",
                ShellWord(&name)
            );
            return Err(ApiError::new(Code::Conflict, format!("{key} exists already"), why, next));
        }

        // If this request fails or is abandoned, the device task gets the lock next and releases the addresses.
        let changing = self.reservations.change_lock.lock().await;
        self.device_task.wake.notify_one();
        let device = DeviceSpec {
            host: self.host_info.id,
            public_key: public_key.0,
            addresses: self.reservations.allocate(&name).await?,
            networks,
            expires_unix: end_of(expiry),
        };
        let answer = self.commit(transaction, &key, Some(&device), Vec::new()).await?;
        drop(changing);

        let notes = self.finish(key, answer, "added").await?;
        Ok(DeviceAdded { device: self.device_area.plain(&device), notes })
    }

    async fn set(
        &self,
        name: &str,
        networks: Option<BTreeSet<String>>,
        expiry: Option<DeviceExpiry>,
    ) -> Result<Response, ApiError> {
        let key = DefinitionId::new(DefinitionKind::DEVICE, name);
        let transaction = self.writer.begin().await?;
        let mut device = DeviceSpec::in_force(&transaction.current, &key, unix_ms()).ok_or_else(|| unknown(name))?;

        if let Some(networks) = networks {
            device.networks = networks;
        }
        if let Some(expiry) = expiry {
            device.expires_unix = end_of(expiry);
        }

        let answer = self.commit(transaction, &key, Some(&device), Vec::new()).await?;
        Ok(done(answer.changed, self.finish(key, answer, "changed").await?))
    }

    async fn remove(&self, name: &str, public_key: Option<PublicKey>) -> Result<Response, ApiError> {
        let key = DefinitionId::new(DefinitionKind::DEVICE, name);
        let transaction = self.writer.begin().await?;

        // A device whose removal is on trial would come back, so it can be removed for good.
        let exists = possible_texts(&transaction.current, &key, unix_ms()).next().is_some();
        let its_key = DeviceSpec::in_force(&transaction.current, &key, unix_ms()).map(|it| PublicKey(it.public_key));
        if !exists || public_key.is_some() && public_key != its_key {
            return Err(unknown(name));
        }

        // Only a `device add` that takes itself back names the key. Its user may try again with the same one.
        let bans = if public_key.is_some() { Vec::new() } else { ban_keys_of(&transaction.current, &key, unix_ms()) };
        let answer = self.commit(transaction, &key, None, bans).await?;
        Ok(done(answer.changed, self.finish(key, answer, "removed").await?))
    }

    /// Reviews and stores a change. It leaves the reservations alone, whose lock the caller may hold.
    async fn commit(
        &self,
        transaction: WriteTransaction,
        key: &DefinitionId,
        device: Option<&DeviceSpec>,
        bans: Vec<DefinitionEdit>,
    ) -> Result<Done, ApiError> {
        let text = device.map(|device| self.device_area.text_of(device));
        let changes = vec![DefinitionChange { key: key.clone(), base: BaseVersion::Any, text }];
        let request = ChangeSet { changes, ..ChangeSet::default() };

        let mut review = DefinitionWriter::review(&[&*self.device_area], &transaction.current, request).await?;
        review.edits.extend(bans);
        self.writer.commit(transaction, &[], review).await?.into_done()
    }

    /// Waits until a stored change is active here, and returns all notes about it.
    async fn finish(&self, key: DefinitionId, answer: Done, verb: &str) -> Result<Vec<String>, ApiError> {
        let mut notes = answer.notes;
        if answer.changed {
            self.events.info("device-changed", Some(&key.name), format!("it was {verb}"));
            notes.insert(0, format!("{verb} {key}"));
            notes.extend(self.device_area.settle(&[key]).await?);
        }
        Ok(notes)
    }

    /// Checks that this host can take a new device.
    fn check_host(&self) -> Result<(), ApiError> {
        self.device_area.check_authority()?;

        if self.gossip_view.view.load().kind == HostKind::Node {
            let next = "join a host outside Kubernetes to the cluster, and add the device there";
            return Err(ApiError::new(
                Code::Unsupported,
                UNCHANGED,
                "devices cannot be added on a Kubernetes node",
                next,
            ));
        }
        if !self.writer.has_right() {
            let why = "a device is added on the host that it connects to, and this host lacks the `policy` permission";
            let promote =
                format!("overlayctl node promote {} --policy-only", ShellWord(&self.settings.config.load().node.name));
            let next = format!("add it on an issuer, through which it reaches this host too; or run `{promote}` there");
            return Err(ApiError::new(Code::Permission, UNCHANGED, why, next));
        }
        Ok(())
    }

    fn tunnel(&self) -> DeviceTunnel {
        let config = self.settings.config.load();
        let dns = self.name_requests.dns_status();
        let (endpoint, endpoint_note) = endpoint::choose(&config, &self.gossip_view).unzip();

        let mut ranges = [&config.overlay.pool[..], &config.services.cidr].concat();
        ranges.retain(|range| config.node.prefixes.iter().any(|own| own.is_ipv4() == range.is_ipv4()));

        DeviceTunnel {
            public_key: PublicKey(self.host_info.device_keys.public()),
            listen_port: config.overlay.listen_port,
            endpoint,
            endpoint_note: endpoint_note.flatten(),
            ranges,
            dns_search: vec![format!("svc.{}", dns.domain), dns.search_domain()],
            dns_servers: dns.servers,
        }
    }

    fn list(&self) -> DeviceList {
        let devices = &self.gossip_view.view.load().devices;
        DeviceList {
            devices: devices.by_name.iter().map(|(name, known)| self.info(name, known)).collect(),
            unreadable: devices.unreadable.keys().map(|key| key.name.clone()).collect(),
        }
    }

    fn info(&self, name: &str, known: &KnownDevice) -> DeviceInfo {
        let peer = self.contacts.peer(known);
        let contact = self.contacts.last(known);
        let state = match known.state {
            DeviceState::Expired => DeviceStatus::Expired,
            DeviceState::Banned | DeviceState::HostGone | DeviceState::Unreserved => DeviceStatus::Unusable,
            DeviceState::Active if !known.is_here => DeviceStatus::Remote,
            DeviceState::Active if self.contacts.is_connected(known) => DeviceStatus::Connected,
            DeviceState::Active => DeviceStatus::Idle,
        };

        DeviceInfo {
            name: name.to_owned(),
            definition: self.device_area.plain(&known.device),
            local: known.is_here,
            state,
            endpoint: contact.map(|contact| contact.endpoint),
            last_seen: contact.map(|contact| contact.seen),
            rx_bytes: peer.as_ref().map(|peer| peer.counters.rx_bytes.load(Relaxed)),
            tx_bytes: peer.as_ref().map(|peer| peer.counters.tx_bytes.load(Relaxed)),
        }
    }
}

/// Returns the time of an expiry, in seconds since 1970.
fn end_of(expiry: DeviceExpiry) -> Option<u64> {
    match expiry {
        DeviceExpiry::Never => None,
        DeviceExpiry::AfterSeconds(seconds) => Some(unix_ms().div_ceil(1000).saturating_add(seconds)),
    }
}

fn unknown(name: &str) -> ApiError {
    not_found("device", name, "overlayctl device list")
}

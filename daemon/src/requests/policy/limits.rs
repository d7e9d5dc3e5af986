//! `overlayctl limit`: sets, lists and removes rate limits.

use std::sync::Arc;

use overlay_control::api::{EndpointInfo, LimitRate, LimitRequest, Response};
use overlay_control::{ApiError, Code};
use overlay_dataplane::{MAX_RATE, MIN_RATE};
use overlay_plumbing::PlumbingHandle;
use overlay_wire::Prefix;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::requests::lookup::containers::ContainerLookup;
use crate::requests::{done, not_found};
use crate::state::limits::{LimitStore, LimitTarget, MAX_LIMITS};
use crate::state::packet_path::PacketPath;
use crate::storage::StateFileError;

/// The highest packet rate accepted, per second.
const MAX_PACKETS: u64 = 1_000_000_000;
/// The largest burst, in bytes: far more than any queue on the way.
const MAX_BURST: u64 = 1 << 32;

#[derive(Debug)]
pub(crate) struct LimitRequests {
    pub(crate) containers: Arc<ContainerLookup>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) limits: Arc<LimitStore>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
}

impl LimitRequests {
    pub(crate) async fn limit(&self, request: LimitRequest) -> Result<Response, ApiError> {
        match request {
            LimitRequest::List => {
                self.prune_limits().await;
                Ok(Response::Limits(self.limits.list()))
            }
            LimitRequest::Set { selector, from, to } => self.limit_set(&selector, from, to).await,
            LimitRequest::Remove { selector } => self.limit_remove(&selector).await,
        }
    }

    async fn limit_remove(&self, selector: &str) -> Result<Response, ApiError> {
        let mut removed = self.limits.remove(selector).map_err(not_saved)?;
        if !removed {
            let links = self.containers.local(selector).await.one()?;
            for link in links {
                removed |= self.limits.remove(&link.name).map_err(not_saved)?;
            }
        }
        if !removed {
            return Err(not_found("limit", selector, "overlayctl limit list"));
        }
        self.rebuild().await;
        Ok(done(true, vec![format!("{selector} is no longer limited")]))
    }

    async fn limit_set(
        &self,
        selector: &str,
        from: Option<LimitRate>,
        to: Option<LimitRate>,
    ) -> Result<Response, ApiError> {
        let given = from.iter().chain(&to);
        given.clone().try_for_each(check)?;
        if given.count() == 0 {
            return Err(invalid("no rate is given", "there is nothing to set", "give --rate or --pps"));
        }
        let targets = self.limit_targets(selector).await?;
        let note = match targets.len() {
            1 => format!("{selector} is limited"),
            links => format!("{selector} is limited on each of its {links} links"),
        };
        let mut changed = false;
        let outcome = targets.into_iter().try_for_each(|(name, target)| -> Result<(), ApiError> {
            changed |= self.limits.set(&name, target, from, to).map_err(not_saved)?.ok_or_else(too_many)?;
            Ok(())
        });
        // The limits that were saved before a failure must be active too.
        if changed {
            self.rebuild().await;
        }
        outcome?;
        Ok(done(changed, if changed { vec![note] } else { Vec::new() }))
    }

    /// Returns each target with the selector that its limit is kept under.
    ///
    /// A container has one for each link, under the endpoint's name, so that all its names lead to the same limits.
    async fn limit_targets(&self, selector: &str) -> Result<Vec<(String, LimitTarget)>, ApiError> {
        if let Some(name) = selector.strip_prefix("peer:") {
            crate::requests::peer_named(&self.packet_path, name)?;
            return Ok(vec![(selector.to_owned(), LimitTarget::Peer(name.to_owned()))]);
        }
        let address = selector.parse().map(Prefix::host);
        if let Some(prefix) = address.ok().or_else(|| selector.parse::<Prefix>().ok()) {
            return Ok(vec![(selector.to_owned(), LimitTarget::Prefix(prefix))]);
        }
        let links = self.containers.local(selector).await.one()?;
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.unwrap_or_default();
        let target = |link: EndpointInfo| {
            let lease = leases.iter().find(|lease| lease.name == link.name)?;
            let prefixes = lease.addresses.iter().copied().map(Prefix::host).collect();
            Some((link.name, LimitTarget::Container { lease: lease.id, prefixes }))
        };
        let targets: Vec<(String, LimitTarget)> = links.into_iter().filter_map(target).collect();
        if targets.is_empty() {
            return Err(not_found("endpoint", selector, "overlayctl endpoint list"));
        }
        Ok(targets)
    }

    /// Removes the limits of containers that are gone, because their addresses may be reused.
    pub(crate) async fn prune_limits(&self) {
        let attachments = self.plumbing.local_attachments().borrow().clone();
        match self.limits.prune(|lease| attachments.values().any(|attachment| attachment.lease == lease)) {
            Ok(false) => {}
            Ok(true) => self.rebuild().await,
            Err(error) => tracing::warn!(cause = %error, "the limit of a container that is gone stays for now"),
        }
    }

    async fn rebuild(&self) {
        // A director that has ended has no packet path to rebuild.
        let (built, done) = tokio::sync::oneshot::channel();
        if self.director.changes.send(DirectorRequest::Rebuild(built)).await.is_ok() {
            let _ = done.await;
        }
    }
}

fn check(rate: &LimitRate) -> Result<(), ApiError> {
    let LimitRate { bits, burst, packets } = *rate;
    if bits.is_some_and(|bits| !(MIN_RATE..=MAX_RATE).contains(&bits)) {
        return Err(invalid("the rate is invalid", "it must be from 1kbit to 1tbit", "give another --rate"));
    }
    if burst.is_some_and(|burst| burst == 0 || burst > MAX_BURST) || (burst.is_some() && bits.is_none()) {
        let why = "it must be from 1 byte to 4 GiB, and goes with a rate";
        return Err(invalid("the burst is invalid", why, "give another --burst, or none"));
    }
    if packets.is_some_and(|packets| packets == 0 || packets > MAX_PACKETS) {
        return Err(invalid("the packet rate is invalid", "it must be from 1 to 10^9", "give another --pps"));
    }
    Ok(())
}

fn invalid(what: &str, why: &str, next: &str) -> ApiError {
    ApiError::new(Code::Invalid, what, why, next)
}

fn too_many() -> ApiError {
    ApiError::new(
        Code::Busy,
        format!("{MAX_LIMITS} limits are set"),
        "that is the limit for the daemon",
        "remove some with `overlayctl limit rm`",
    )
}

fn not_saved(error: StateFileError) -> ApiError {
    ApiError::new(
        Code::Io,
        "the limit was not changed",
        error.to_string(),
        "it must be kept on disk; free some space or repair the state directory, and try again",
    )
}

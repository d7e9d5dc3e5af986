//! The IPAM driver. Pools are parts of this host's prefixes, and the daemon reserves the addresses.
//!
//! When dockerd names no subnet, the pool is the host's whole prefix and is shared; the daemon never hands out an
//! address twice. A pool named with `--subnet` belongs to a single network.
//!
//! dockerd rejects a pool that it did not name if it contains one of the host's name servers, and after
//! `overlayctl dns host` the host's own overlay address is such a server. Each address is alone on its link, so the
//! pool reported to dockerd can differ from the real one.

use std::net::IpAddr;

use overlay_control::api::AddressHold;
use overlay_wire::Prefix;
use serde_json::{Value, json};

use super::driver::{CallDeadline, DockerDriver, OWNER_PREFIX};
use super::message::{AddressRequest, PoolRequest};
use super::primary::halves;
use super::refusal::CallRefusal;
use super::state::{AllocatedAddress, PluginState, PoolRecord, now_unix};

/// The limit on pools that are requested but not yet used. dockerd keeps asking when it rejects a pool.
const MAX_UNUSED_POOLS: usize = 8;

/// Where dockerd finds the host's name servers: the second file where the first names only systemd-resolved.
const RESOLV_CONFS: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// The one pool that dockerd takes without looking for overlaps.
const ANY_POOL: &str = "0.0.0.0/0";

/// The owner of the addresses of a pool.
pub(super) fn owner(pool: &str) -> String {
    format!("{OWNER_PREFIX}{pool}")
}

/// Formats an address for dockerd as a single host, because the rest of the pool is not on the link.
fn as_host_prefix(address: IpAddr) -> String {
    Prefix::host(address).to_string()
}

impl DockerDriver {
    pub(super) fn request_pool(&self, request: &PoolRequest, deadline: &CallDeadline) -> Result<Value, CallRefusal> {
        let cluster = super::cluster::parse_cluster_network(&request.options)?;
        let book = self.daemon(deadline)?.addresses()?;
        let own: Vec<Prefix> = book.own.into_iter().filter(|prefix| prefix.is_ipv4() != request.v6).collect();
        let family = if request.v6 { "IPv6" } else { "IPv4" };
        let first = own.first().ok_or_else(|| {
            let option = if request.v6 { "leave out `--ipv6` or `enable_ipv6`" } else { "add `--ipv4=false`" };
            CallRefusal::new(format!(
                "overlayd: this host has no {family} prefix, and the cluster's pool cannot be changed after its creation; {option}"
            ))
        })?;
        let named = parse(&request.pool, "subnet")?;
        let (prefix, shown) = match named {
            Some(named) => (named, named.to_string()),
            None => {
                let files = RESOLV_CONFS.map(|path| std::fs::read_to_string(path).unwrap_or_default());
                around_name_servers(*first, &files.join("\n"))
            }
        };
        if !own.iter().any(|own| own.covers(&prefix)) {
            let list = own.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Err(CallRefusal::new(format!(
                "overlayd: subnet {prefix} does not belong to this host: its containers get addresses from {list}; leave out \
                 --subnet, or name a part of that"
            )));
        }
        let range = parse(&request.sub_pool, "range")?;
        if let Some(range) = range.filter(|range| !prefix.covers(range)) {
            return Err(CallRefusal::new(format!("overlayd: range {range} is not a part of subnet {prefix}")));
        }
        if let Some(named) = named {
            self.forget_dormant_in(named, deadline)?;
        }
        let mut state = self.state.lock();
        refuse_overlap(&state, named)?;
        let idle =
            |pool: &&PoolRecord| !pool.named && !pool.released && pool.addresses.is_empty() && pool.network.is_none();
        if named.is_none() && state.pools.iter().filter(|(_, pool)| idle(pool)).count() >= MAX_UNUSED_POOLS {
            return Err(CallRefusal::new(format!(
                "overlayd: dockerd does not use {prefix}: a route in the host's main table or one of its name servers \
                 lies in it; remove it, or name the pool with --subnet {prefix}"
            )));
        }
        let id = new_id(&state, request.v6);
        state.pools.put(
            &id,
            PoolRecord {
                prefix,
                range,
                named: named.is_some(),
                since: now_unix(),
                cluster,
                network: None,
                addresses: Default::default(),
                releasing: Default::default(),
                users: Default::default(),
                released: false,
            },
        )?;
        Ok(json!({ "PoolID": id, "Pool": shown, "Data": {} }))
    }

    pub(super) fn request_address(
        &self,
        request: &AddressRequest,
        deadline: &CallDeadline,
    ) -> Result<Value, CallRefusal> {
        let requested = match request.address.as_str() {
            "" => None,
            text => Some(
                text.parse::<IpAddr>()
                    .map_err(|_| CallRefusal::unreadable(format_args!("{text:?} is not an address")))?,
            ),
        };
        let (hold, network) = {
            let mut state = self.state.lock();
            let unknown =
                || CallRefusal::new("overlayd: this pool is not known; remove the Docker network and create it again");
            let pool = state.pools.get(&request.pool).filter(|pool| !pool.released).ok_or_else(unknown)?;
            let within = if requested.is_some() { pool.prefix } else { pool.range.unwrap_or(pool.prefix) };
            let allocated = requested.and_then(|requested| pool.addresses.get(&requested).cloned());
            if let (Some(requested), Some(allocated)) = (requested, allocated) {
                // dockerd is repeating a call that got no answer, and the address is unused.
                if !allocated.fixed && state.endpoint_of(requested).is_none() {
                    let again = |pool: &mut PoolRecord| {
                        pool.addresses.insert(requested, AllocatedAddress { since: now_unix(), fixed: false });
                    };
                    state.pools.change(&request.pool, again)?;
                    return Ok(json!({ "Address": as_host_prefix(requested), "Data": {} }));
                }
            }
            let part = pool.named.then_some(pool.prefix);
            let hold = AddressHold { owner: owner(&request.pool), within, address: requested, network: None, part };
            (hold, pool.network.clone())
        };
        if self.state.lock().is_pending() {
            // dockerd may have released the container's address while the daemon was down.
            self.flush_pending(deadline)?;
        }
        let container = network.as_ref().and_then(|network| self.requester(network, request));
        let identity = container.as_ref().map(|container| container.identity.as_str());
        // An address requested before the network exists belongs to the network itself, and to this host.
        let held = match network {
            None => self.daemon(deadline)?.hold(hold, None)?.address,
            Some(network) => self
                .reserve_for_container(&network, hold, identity, deadline)
                .map_err(|refusal| self.refusal_as_stale(&network, deadline).unwrap_or(refusal))?,
        };
        let allocated = AllocatedAddress { since: now_unix(), fixed: false };
        let written = self.state.lock().pools.change(&request.pool, |pool| {
            pool.addresses.insert(held, allocated);
            pool.users.remove(&held);
            pool.users.extend(container.map(|container| (held, container)));
        });
        if let Err(error) = written {
            // The daemon has a reservation that nothing records. Release it now, or leave it to the next full
            // comparison.
            let _ = self.daemon(deadline).and_then(|mut daemon| daemon.release(&owner(&request.pool), held, None));
            return Err(error.into());
        }
        Ok(json!({ "Address": as_host_prefix(held), "Data": {} }))
    }

    pub(super) fn release_address(&self, request: &AddressRequest) -> Result<Value, CallRefusal> {
        let text = request.address.split('/').next().unwrap_or_default();
        if let Ok(address) = text.parse::<IpAddr>() {
            self.state.lock().pools.change_anyway(&request.pool, |pool| {
                if pool.addresses.remove(&address).is_some() {
                    pool.releasing.insert(address);
                }
            });
        }
        self.flush_soon(&request.pool);
        Ok(json!({}))
    }

    pub(super) fn release_pool(&self, request: &AddressRequest) -> Result<Value, CallRefusal> {
        self.state.lock().pools.change_anyway(&request.pool, PoolRecord::release_all);
        self.flush_soon(&request.pool);
        Ok(json!({}))
    }

    /// Makes one attempt; anything that fails is retried later.
    fn flush_soon(&self, pool: &str) {
        if let Err(error) = self.flush_pool(pool, &CallDeadline::for_attempt()) {
            eprintln!("addresses of pool {pool} will be released later: {error}");
        }
    }
}

/// Returns the pool for a host with this prefix and resolv.conf, and the pool to report to dockerd. dockerd checks
/// every IPv6 pool, but IPv6 has addresses to spare, so we avoid the lower half, which contains the host's own.
fn around_name_servers(own: Prefix, resolv_conf: &str) -> (Prefix, String) {
    let server = |line: &str| line.trim().strip_prefix("nameserver")?.split_whitespace().next()?.parse::<IpAddr>().ok();
    if !resolv_conf.lines().filter_map(server).any(|server| own.contains(server)) {
        return (own, own.to_string());
    }
    match halves(own) {
        Some([_, upper]) if !own.is_ipv4() => (upper, upper.to_string()),
        _ => (own, ANY_POOL.to_owned()),
    }
}

pub(super) fn parse(text: &str, what: &str) -> Result<Option<Prefix>, CallRefusal> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .map_err(|error| CallRefusal::new(format!("overlayd: {what} {text:?} is not a prefix: {error}")))
}

fn refuse_overlap(state: &PluginState, named: Option<Prefix>) -> Result<(), CallRefusal> {
    let Some(named) = named else { return Ok(()) };
    let overlaps = |pool: &PoolRecord| pool.prefix.covers(&named) || named.covers(&pool.prefix);
    let other = state.pools.iter().find(|(_, pool)| pool.named && !pool.released && overlaps(pool));
    match other {
        None => Ok(()),
        Some((_, pool)) => {
            let who = pool.network.as_ref().map_or_else(
                || "another network".to_owned(),
                |id| format!("Docker network {}", id.chars().take(12).collect::<String>()),
            );
            Err(CallRefusal::new(format!("overlayd: subnet {named} overlaps {} of {who}", pool.prefix)))
        }
    }
}

/// Generates an id that no pool has ever had, based on the current time.
fn new_id(state: &PluginState, v6: bool) -> String {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let family = if v6 { 6 } else { 4 };
    let mut number = since.as_nanos();
    loop {
        let id = format!("p{family}-{number:x}");
        if state.pools.get(&id).is_none() {
            return id;
        }
        number += 1;
    }
}

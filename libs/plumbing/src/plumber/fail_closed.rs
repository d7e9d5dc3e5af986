//! Installs what [keeps the host closed](crate::fail_closed) without its nft tables.
//!
//! Nothing is added before [`FailClosedReconciler::allow`]. A predecessor that takes the host back may set no marks, and would then
//! have cut every container off.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{CNI_OWNER, Problem};
use overlay_netlink::NetlinkClient;

use super::outcome::ReconcileOutcome;
use crate::PlumbingConfig;
use crate::desired::IpFamily;
use crate::error::problem;
use crate::fail_closed::link_filters::LinkFilters;
use crate::fail_closed::policies;
use crate::lease::Lease;
use crate::netlink::HostLink;

/// The time that a CNI chain gets to finish. Its plugin `bandwidth` fails on a link that has our qdisc.
const CNI_CHAIN_TIME: Duration = Duration::from_secs(5);

/// The policies and the filters on links.
#[derive(Debug)]
pub(super) struct FailClosedReconciler {
    config: Arc<PlumbingConfig>,
    filters: LinkFilters,
    is_allowed: bool,
    /// The links whose filters have to be checked, by index, each with its name and the earliest time.
    pending: BTreeMap<u32, (String, Instant)>,
    /// Why the kernel has refused the policies.
    policy_failure: Option<String>,
    /// The links without filters, each with the cause.
    link_failures: BTreeMap<String, String>,
}

impl FailClosedReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>) -> Self {
        Self {
            filters: LinkFilters::new(&config),
            is_allowed: false,
            pending: BTreeMap::new(),
            policy_failure: None,
            link_failures: BTreeMap::new(),
            config,
        }
    }

    /// Notes that no other daemon can take the host back.
    pub(super) fn allow(&mut self) {
        self.is_allowed = true;
    }

    /// Brings the policies up to date. The guard and the host policy must be active.
    pub(super) fn reconcile_policies(&mut self, overlay_only_families: &[IpFamily], outcome: &mut ReconcileOutcome) {
        let desired = policies::desired(&self.config, overlay_only_families);
        let added = policies::retain(self.config.group, &desired).and_then(|present| {
            let missing: Vec<_> = desired.difference(&present).filter(|_| self.is_allowed).collect();
            missing.iter().try_for_each(|policy| policies::add(self.config.group, policy)).map(|()| missing.len())
        });
        if let Ok(count @ 1..) = added {
            outcome.changes.push(format!("added {count} XFRM policies"));
        }
        self.policy_failure = added.err().map(|error| format!("the kernel refused an XFRM policy: {error}"));
    }

    /// Plans a check of a link's filters. The tables that mark its packets must be active.
    pub(super) fn plan(&mut self, lease: &Lease, link: &HostLink) {
        let is_of_chain = lease.owner.as_ref().is_some_and(|owner| owner.starts_with(CNI_OWNER));
        let due = Instant::now() + if is_of_chain { CNI_CHAIN_TIME } else { Duration::ZERO };
        self.pending.entry(link.index).or_insert_with(|| (link.name.clone(), due));
    }

    /// Forgets the failures of links that are gone.
    pub(super) fn retain_links(&mut self, links: &[HostLink]) {
        self.link_failures.retain(|name, _| links.iter().any(|link| link.name == *name));
    }

    /// The time of the next planned check.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.pending.values().map(|(_, due)| *due).min().filter(|_| self.is_allowed)
    }

    /// Attaches the filters that are due and missing.
    pub(super) fn filter_links(&mut self) {
        let now = Instant::now();
        if self.next_due().is_none_or(|due| due > now) {
            return;
        }

        let client = NetlinkClient::open(libc::NETLINK_ROUTE);
        for (index, (name, _)) in self.pending.extract_if(.., |_, (_, due)| *due <= now) {
            let result = match &client {
                Ok(client) => self.filters.ensure(client, index),
                Err(error) => Err(io::Error::from(error.kind())),
            };
            let cause = match result.map_err(|error| (error.raw_os_error(), error)) {
                Ok(_) | Err((Some(libc::ENODEV), _)) => None,
                Err((Some(libc::EINVAL), _)) => {
                    Some(format!("{name} has the qdisc of another program, such as CNI's `bandwidth`"))
                }
                Err((_, error)) => Some(format!("the kernel refused a tc filter on {name}: {error}")),
            };
            match cause {
                Some(cause) => self.link_failures.insert(name, cause),
                None => self.link_failures.remove(&name),
            };
        }
    }

    /// Reports what a flush would open.
    pub(super) fn fallback_problem(&self) -> Option<Problem> {
        let cause = self.policy_failure.as_ref().or(self.link_failures.values().next())?;
        Some(problem(
            ProblemCode::FlushUnguarded.name(),
            "a flush of the nft ruleset would let some packets pass unfiltered until the tables are restored",
            cause,
            "use a kernel with xfrm_user, sch_ingress and cls_bpf, and give the capability `bandwidth` to overlay-cni instead of chaining that plugin",
        ))
    }
}

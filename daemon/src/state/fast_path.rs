//! Starts the kernel's fast path, or reports why it is unavailable.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::api::FastPathStatus;
use overlay_dataplane::Conntrack;
use overlay_dataplane::conntrack::OffloadSettings;
use overlay_forwarder::fast_path::{FastPath, FastPathDevice, FastPathPrograms, FastPathStats, remove_programs};
use overlay_forwarder::shared::SharedRef;
use overlay_forwarder::snapshot::Snapshot;
use overlay_wire::Mtu;
use overlay_wire::policy::PolicySet;

/// The ratio of flow table capacity to fast path slots.
const TRACKED_PER_SLOT: u32 = 16;

/// The fast path, or why this host has none.
#[derive(Debug)]
pub(crate) struct FastPathHandle(Result<Arc<FastPath>, String>);

impl FastPathHandle {
    /// Loads the programs, and connects the flow table to them.
    pub(crate) fn start(config: &Config, mtu: Mtu, shared: &SharedRef, table: Conntrack) -> (Self, Arc<Conntrack>) {
        let interface = config.overlay.interface.clone();
        match load(config) {
            Ok(programs) => {
                let after_packets = config.overlay.fast_path_after_packets.into();
                let table = Arc::new(table.with_handover(OffloadSettings { slots: programs.slots(), after_packets }));
                let device = FastPathDevice { interface, mtu, mark: config.plumbing.mark_socket };
                (Self(Ok(Arc::new(FastPath::new(programs, device, shared.clone(), table.clone())))), table)
            }
            Err(reason) => {
                tracing::info!(reason, "no fast path: the daemon carries every packet");
                remove(&interface);
                (Self(Err(reason)), Arc::new(table))
            }
        }
    }

    /// The fast path, if there is one.
    pub(crate) fn get(&self) -> Option<&Arc<FastPath>> {
        self.0.as_ref().ok()
    }

    /// See [`FastPath::revise`].
    pub(crate) fn revise(&self) {
        self.get().inspect(|fast_path| fast_path.revise());
    }

    /// See [`FastPath::take_over`].
    pub(crate) fn take_over(&self) {
        self.get().inspect(|fast_path| fast_path.take_over());
    }

    /// Says which configuration file and policy are active.
    pub(crate) fn set_rules(&self, file_text: &str, policy: &PolicySet) {
        let Some(fast_path) = self.get() else { return };
        // Another release may hash differently. The programs of the last run are then removed at once, which is the safe side.
        let mut hasher = DefaultHasher::new();
        (file_text, policy.to_string()).hash(&mut hasher);
        fast_path.set_fingerprint(hasher.finish() | 1);
    }

    /// See [`FastPath::refresh`].
    pub(crate) fn refresh(&self) -> FastPathStats {
        match &self.0 {
            Ok(fast_path) => fast_path.refresh(),
            Err(reason) => FastPathStats { failure: Some(reason.clone()), ..FastPathStats::default() },
        }
    }
}

/// The fast path's entry in `status`.
pub(crate) fn status(stats: &FastPathStats, shared: &SharedRef) -> FastPathStatus {
    let FastPathStats { flows, limit, counters, failure, underlay_failure } = stats;
    let captured = || shared.captures.is_active().then(|| "a capture is running, and sees every packet".to_owned());
    let full = || (flows >= limit).then(|| "it is full; raise limits.conntrack_entries for more capacity".to_owned());
    let restriction = || captured().or_else(full).or_else(|| underlay_failure.clone());
    FastPathStatus {
        enabled: failure.is_none(),
        reason: failure.clone().or_else(restriction).or_else(|| without_redirects(&shared.snapshot.load())),
        flows: *flows,
        limit: *limit,
        packets: counters.outbound.packets + counters.inbound.packets,
    }
}

fn without_redirects(snapshot: &Snapshot) -> Option<String> {
    let is_left_out = snapshot.peers.iter().any(|path| path.plain.is_some() && path.interface.is_none());
    (is_left_out && overlay_forwarder::netlink::has_ipsec_policies())
        .then(|| "this host has IPsec policies, so the daemon carries the flows to other hosts".to_owned())
}

/// Detaches the programs that belong to this TUN.
pub(crate) fn remove(interface: &str) {
    if let Err(error) = remove_programs(Some(interface)) {
        tracing::warn!(cause = %error, "the programs of the fast path stay attached; they do nothing after 10 s");
    }
}

fn load(config: &Config) -> Result<FastPathPrograms, String> {
    let switched_off = [
        (!config.overlay.fast_path, "overlay.fast_path is false"),
        (!config.overlay.offload, "overlay.offload is false"),
        (config.limits.capture_back_seconds > 0, "limits.capture_back_seconds keeps every packet"),
    ];
    if let Some((_, reason)) = switched_off.into_iter().find(|(is_off, _)| *is_off) {
        return Err(reason.to_owned());
    }
    FastPathPrograms::load(config.limits.conntrack_entries / TRACKED_PER_SLOT).map_err(|error| {
        if error.raw_os_error() == Some(libc::EPERM) {
            return "eBPF is not permitted: it needs CAP_BPF, and before Linux 5.11 also LimitMEMLOCK=32M".to_owned();
        }
        tracing::debug!(cause = %error, "the programs of the fast path were refused");
        format!("the kernel refuses the programs, which need Linux 5.10 or later: {}", cause_line(&error))
    })
}

/// The line of an error that says what is wrong. The verifier puts a trace in front of it, and statistics behind it.
fn cause_line(error: &io::Error) -> String {
    let text = error.to_string();
    text.lines().rfind(|line| !line.starts_with("processed ")).unwrap_or_default().chars().take(200).collect()
}

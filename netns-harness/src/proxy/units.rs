//! Does the work of the proxies' systemd units for all hosts of a lab.
//!
//! A daemon keeps a file while it wants a proxy. The proxy is then started, and again whenever it has ended. It ends by itself once
//! it is no longer wanted, and its namespace is then detached.

use anyhow::Result;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::Proxy;
use crate::journal::ProcessId;
use crate::lab::{Host, Lab};

const POLL: Duration = Duration::from_millis(100);
/// `RestartSec` of the units.
const RESTART_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
enum Kind {
    Sites,
    Mesh,
}

/// One kind of proxy on one host.
struct Unit<'a> {
    lab: &'a Lab,
    host: &'a Host,
    kind: Kind,
}

impl Lab {
    /// Makes every host start and stop its proxies by itself, for as long as the lab exists.
    pub fn enable_proxy_units(&self) -> Result<()> {
        let mut command = Command::new(self.binaries.path("overlay-lab"));
        command.args(["proxies", self.name()]).env("OVERLAY_BIN_DIR", self.binaries.path(""));
        self.spawn_in_background(command.process_group(0).stdin(Stdio::null()))
    }

    /// The body of the process that [`Lab::enable_proxy_units`] starts.
    pub fn run_proxy_units(&self) -> Result<()> {
        std::thread::scope(|scope| {
            for host in self.hosts() {
                self.certificates(host.name())?;
                for kind in [Kind::Sites, Kind::Mesh] {
                    scope.spawn(move || Unit { lab: self, host, kind }.run());
                }
            }
            Ok(())
        })
    }
}

impl Unit<'_> {
    fn run(&self) {
        while self.lab.directory().exists() {
            if !self.is_wanted() {
                std::thread::sleep(POLL);
                continue;
            }
            while self.is_wanted() {
                self.log_failure(self.start().map(|proxy| wait_for_end(&proxy)));
                std::thread::sleep(RESTART_DELAY);
            }
            self.log_failure(self.lab.ctl_ok(self.host.name(), &[self.noun(), "detach"]).map(drop));
        }
    }

    fn start(&self) -> Result<Proxy> {
        let host = self.host.name();
        let view = self.lab.attach_proxy(host, self.noun())?;
        match self.kind {
            Kind::Sites => self.lab.spawn_proxy(host, view, &[]),
            Kind::Mesh => self.lab.spawn_mesh_proxy(host, view),
        }
    }

    fn is_wanted(&self) -> bool {
        self.host.path(&format!("/run/overlay/{}-wanted", self.noun())).exists()
    }

    fn noun(&self) -> &'static str {
        match self.kind {
            Kind::Sites => "proxy",
            Kind::Mesh => "mesh",
        }
    }

    /// Adds a failure to the proxy's own log. Only the root cause is written, because the context quotes that log.
    fn log_failure(&self, outcome: Result<()>) {
        let log = self.host.path(&format!("/run/overlay-{}.log", self.noun()));
        if let Err(error) = outcome
            && let Ok(mut file) = File::options().create(true).append(true).open(log)
        {
            let _ = writeln!(file, "lab: {}", error.root_cause());
        }
    }
}

/// Waits until a proxy and all its successors have ended.
fn wait_for_end(proxy: &Proxy) {
    while let Some(pid) = proxy.pids().pop() {
        let process = ProcessId::of(pid);
        while process.as_ref().is_some_and(ProcessId::is_alive) {
            std::thread::sleep(POLL);
        }
    }
}

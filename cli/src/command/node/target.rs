//! The host that is being added, and the steps of `target.sh` that run there as root.

use std::io::{Cursor, Read};
use std::net::IpAddr;

use overlay_control::api::{ApiError, Finding, FindingStatus, Problem, SecretText, SiteList};
use overlay_control::codes::{Code, exit};
use overlay_wire::HostId;
use serde::Deserialize;
use zeroize::Zeroizing;

use super::package::{PackageFile, PackageFormat, VERSION};
use super::shell::{RemoteShell, ShellOutput, last_lines, quote};
use crate::command::setup::KUBERNETES_PATHS;

const SCRIPT: &str = include_str!("target.sh");
const SUDO_SCRIPT: &str = include_str!("sudo.sh");
/// Makes a private directory that goes with the shell, and describes the login.
const PREPARE: &str = "umask 077; work=$(mktemp -d) && trap 'rm -rf \"$work\"' EXIT && trap exit HUP PIPE TERM && \
                       printf '%s\\n' \"user=$(id -u)\" \"sudo=$(command -v sudo)\" \"client=${SSH_CONNECTION%% *}\"";

/// The state of a host before any change.
#[derive(Debug, Default)]
pub(super) struct TargetSurvey {
    /// Whether it is Linux with systemd or OpenRC.
    pub(super) is_supported: bool,
    pub(super) architecture: String,
    pub(super) hostname: String,
    pub(super) has_apt: bool,
    pub(super) has_docker: bool,
    pub(super) has_firewalld: bool,
    /// A path that shows the host to be a Kubernetes node.
    pub(super) kubernetes: Option<String>,
    /// The distribution's packages that overlayd needs and does not find.
    pub(super) missing: Vec<String>,
    /// The way in which overlayd was installed.
    pub(super) format: Option<PackageFormat>,
    /// Its release, if the installation is complete.
    pub(super) version: Option<String>,
    /// The public half of its identity key.
    pub(super) identity: Option<String>,
    pub(super) has_saved_membership: bool,
    /// The reason to think that its membership was copied from another machine.
    pub(super) sign_of_copy: Option<String>,
}

/// A daemon's own word on its membership.
#[derive(Debug, Deserialize)]
pub(super) struct TargetMembership {
    pub(super) name: String,
    pub(super) id: HostId,
    pub(super) cluster: String,
    /// The authority that signed its certificate, if it has one.
    #[serde(skip)]
    pub(super) authority: Option<String>,
}

/// The output of `overlayctl setup --json`.
#[derive(Debug, Deserialize)]
pub(super) struct SetupReport {
    pub(super) changed: bool,
    pub(super) busy_web_ports: Vec<u16>,
    pub(super) steps: Vec<SetupStep>,
    pub(super) notes: Vec<String>,
    pub(super) reminders: Vec<String>,
    findings: Vec<Finding>,
    pub(super) problems: Vec<Problem>,
}

#[derive(Debug, Deserialize)]
pub(super) struct SetupStep {
    kind: String,
    state: String,
    pub(super) what: String,
    pub(super) details: Vec<String>,
}

impl SetupStep {
    pub(super) fn is_done(&self) -> bool {
        self.state == "done"
    }

    pub(super) fn restarts_docker(&self) -> bool {
        self.kind == "restart_docker"
    }
}

pub(super) struct TargetHost {
    shell: RemoteShell,
    destination: String,
    is_root: bool,
    /// The address from which the login arrived there.
    pub(super) client: Option<IpAddr>,
}

impl TargetHost {
    /// Makes sure that the login can become root.
    pub(super) fn prepare(mut shell: RemoteShell, destination: &str) -> Result<Self, ApiError> {
        let login = shell.run(PREPARE)?;
        let mut target = Self {
            shell,
            destination: destination.to_owned(),
            is_root: login.value("user") == Some("0"),
            client: login.value("client").and_then(|address| address.parse().ok()),
        };
        target.check(&login, "make a temporary directory", "free up space in /tmp there")?;

        let no_root = |why: &str| {
            let next = "log in as root, or as a user who may run any command with sudo; nothing was changed";
            ApiError::new(Code::Permission, format!("cannot become root on {destination}"), why, next)
        };
        if !target.is_root && login.value("sudo").is_none() {
            return Err(no_root("sudo is not installed there"));
        }

        target.upload("target.sh", SCRIPT.as_bytes(), SCRIPT.len() as u64)?;
        target.upload("sudo.sh", SUDO_SCRIPT.as_bytes(), SUDO_SCRIPT.len() as u64)?;
        let loaded = target.shell.run(". \"$work/sudo.sh\"")?;
        target.check(&loaded, "make a named pipe", "free up space in /tmp there")?;

        let probe = target.step(&["true"])?;
        if probe.code != exit::OK {
            return Err(no_root(&last_lines(&probe.text)));
        }
        Ok(target)
    }

    pub(super) fn survey(&mut self) -> Result<TargetSurvey, ApiError> {
        let reply = self.step(&[&["survey"][..], &KUBERNETES_PATHS].concat())?;
        self.check(&reply, "examine the system", "correct that, and run the command again")?;

        let has_saved_membership = reply.value("membership").is_some();
        let text = |key| reply.value(key).map(str::to_owned);
        Ok(TargetSurvey {
            is_supported: reply.value("supported").is_some(),
            architecture: text("architecture").unwrap_or_default(),
            hostname: text("hostname").unwrap_or_default(),
            has_apt: reply.value("apt").is_some(),
            has_docker: reply.value("docker").is_some(),
            has_firewalld: reply.value("firewalld").is_some(),
            kubernetes: text("kubernetes"),
            missing: reply.value("missing").unwrap_or_default().split_whitespace().map(str::to_owned).collect(),
            format: PackageFormat::ALL.into_iter().find(|format| reply.value("format") == Some(format.name())),
            version: text("version"),
            identity: text("identity"),
            has_saved_membership,
            sign_of_copy: if has_saved_membership { self.sign_of_copy()? } else { None },
        })
    }

    /// A copy waits while its original runs. Otherwise it takes that one's place, and only `doctor` can tell.
    fn sign_of_copy(&mut self) -> Result<Option<String>, ApiError> {
        #[derive(Deserialize)]
        struct DoctorOutput {
            findings: Vec<Finding>,
        }

        if let Some(error) = self.step(&["overlayctl", "--json", "status"])?.object::<ApiError>() {
            return Ok((error.code == Code::IdentityInUse.name()).then_some(error.what));
        }

        let diagnosis = self.step(&["overlayctl", "--json", "doctor"])?.object::<DoctorOutput>();
        let mut findings = diagnosis.into_iter().flat_map(|diagnosis| diagnosis.findings);
        let sign = findings.find(|finding| finding.check == "machine-id" && finding.status == FindingStatus::Bad);
        Ok(sign.map(|finding| finding.why))
    }

    /// Runs `doctor`, whose first run records the machine that later copies are compared with.
    pub(super) fn record_machine(&mut self) -> Result<(), ApiError> {
        self.step(&["overlayctl", "doctor"]).map(drop)
    }

    /// Whether its daemon has learnt that the host with this name is to run a proxy.
    pub(super) fn knows_proxy_of(&mut self, name: &str) -> Result<bool, ApiError> {
        #[derive(Deserialize)]
        struct StatusOutput {
            sites: SiteList,
        }

        let status = self.step(&["overlayctl", "--json", "status"])?.object::<StatusOutput>();
        let proxies = status.into_iter().flat_map(|status| status.sites.proxies);
        Ok(proxies.flat_map(|proxy| proxy.hosts).any(|host| host.name == name))
    }

    /// The membership that a running daemon has in effect.
    pub(super) fn membership(&mut self) -> Result<Option<TargetMembership>, ApiError> {
        #[derive(Deserialize)]
        struct StatusOutput {
            host: TargetMembership,
        }
        #[derive(Deserialize)]
        struct CertificateOutput {
            ca: String,
        }

        let Some(status) = self.step(&["overlayctl", "--json", "status"])?.object::<StatusOutput>() else {
            return Ok(None);
        };
        let certificate = self.step(&["overlayctl", "--json", "cert", "show"])?.object::<CertificateOutput>();
        Ok(Some(TargetMembership { authority: certificate.map(|certificate| certificate.ca), ..status.host }))
    }

    pub(super) fn install(&mut self, package: PackageFile) -> Result<(), ApiError> {
        self.upload("package", package.file, package.bytes)?;
        let reply = self.step(&["install_release", package.format.name(), VERSION])?;
        let next = "correct that, and run the command again; if the architecture or the C library does not fit, name \
                    a static package for that host with --package";
        self.check(&reply, &format!("install overlayd {VERSION}"), next)
    }

    pub(super) fn start_daemon(&mut self) -> Result<(), ApiError> {
        let reply = self.step(&["start_daemon"])?;
        self.check(&reply, "start overlayd", "see `journalctl -u overlayd` there")
    }

    pub(super) fn leave(&mut self) -> Result<(), ApiError> {
        let reply = self.step(&["leave_cluster"])?;
        self.check(&reply, "end the revoked membership", "run `overlayctl leave` there")
    }

    /// Sets the identity key aside, so that the daemon makes a new one.
    pub(super) fn retire_identity(&mut self) -> Result<(), ApiError> {
        let reply = self.step(&["retire_identity"])?;
        self.check(&reply, "set the old identity aside", "move /var/lib/overlay/identity.key away there")
    }

    /// Runs `setup` with a token. That goes through a private file, because `sudo` may log its standard input.
    pub(super) fn join(&mut self, token: &SecretText, flags: &[&str]) -> Result<SetupReport, ApiError> {
        let token = Zeroizing::new(token.reveal().to_owned());
        let bytes = token.len() as u64;
        self.upload("token", Cursor::new(token), bytes)?;

        let reply = self.step(&[&["join_cluster"], flags].concat())?;
        self.report(&reply)
    }

    /// Runs `setup` on a member.
    pub(super) fn complete(&mut self, flags: &[&str]) -> Result<SetupReport, ApiError> {
        let reply = self.step(&[&["complete_member"], flags].concat())?;
        self.report(&reply)
    }

    fn report(&self, reply: &ShellOutput) -> Result<SetupReport, ApiError> {
        let destination = &self.destination;
        if let Some(error) = reply.object::<ApiError>() {
            let what = format!("setup failed on {destination}: {}", error.what);
            return Err(ApiError { what, next: format!("on {destination}: {}", error.next), ..error });
        }

        let why = match reply.object::<SetupReport>() {
            Some(report) if reply.code == exit::OK => return Ok(report),
            Some(report) => {
                let bad = report.findings.into_iter().filter(|finding| finding.status == FindingStatus::Bad);
                let describe = |finding: Finding| match finding.fix {
                    Some(fix) => format!("{} (fix: {fix})", finding.why),
                    None => finding.why,
                };
                let problems = report.problems.into_iter().map(|problem| problem.what);
                bad.map(describe).chain(problems).collect::<Vec<_>>().join("; ")
            }
            None => last_lines(&reply.text),
        };
        let next = "see `overlayctl doctor` there, and run this command again";
        Err(ApiError::new(Code::Io, format!("setup failed on {destination}"), why, next))
    }

    fn upload(&mut self, name: &str, data: impl Read + Send + 'static, bytes: u64) -> Result<(), ApiError> {
        let reply = self.shell.upload(&format!("\"$work/{name}\""), data, bytes)?;
        self.check(&reply, "write a temporary file", "free up space in /tmp there")
    }

    fn step(&mut self, args: &[&str]) -> Result<ShellOutput, ApiError> {
        let quoted: Vec<String> = args.iter().map(|word| quote(word)).collect();
        let command = format!("/bin/sh \"$work/target.sh\" {}", quoted.join(" "));
        if self.is_root { self.shell.run(&command) } else { self.shell.run_with_sudo(&command) }
    }

    fn check(&self, reply: &ShellOutput, action: &str, next: &str) -> Result<(), ApiError> {
        if reply.code == exit::OK {
            return Ok(());
        }
        Err(ApiError::new(Code::Io, format!("cannot {action} on {}", self.destination), last_lines(&reply.text), next))
    }
}

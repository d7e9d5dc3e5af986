//! Gathers the information that a plan is made from. It changes nothing.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, CertificateInfo, ControlState, Status, call};
use overlay_control::codes::Code;
use overlay_wire::Prefix;
use overlay_wire::membership::EPHEMERAL_LABEL;

use super::engines::{self, InstalledEngines};
use super::firewall::{self, Firewall};
use super::request::SetupRequest;
use super::sites::{SitesSurvey, WEB_PORTS};
use super::{pool, programs};
use crate::command::Context;
use crate::output::CliError;

/// The wait for a daemon that was just installed.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait of a short-lived host for its first member.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
/// The files that name the host's DNS servers. These may lie behind the default route.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

#[derive(Debug, Default)]
pub(super) struct HostSurvey {
    pub(super) member: Option<MemberSurvey>,
    /// Its membership, if it is short-lived and the cluster has removed it. It then counts as no member.
    pub(super) removed: Option<MemberSurvey>,
    pub(super) interface: String,
    pub(super) listen_port: u16,
    /// The ranges in use that a new pool could meet.
    pub(super) used_ranges: Vec<Prefix>,
    /// A path that shows the host to be a Kubernetes node.
    pub(super) kubernetes: Option<&'static str>,
    /// `None` if the engines are to be left alone.
    pub(super) engines: Option<InstalledEngines>,
    pub(super) firewalls: Vec<Firewall>,
    pub(super) sites: SitesSurvey,
    /// The ports of a proxy that another program has taken.
    pub(super) busy_web_ports: Vec<u16>,
}

#[derive(Debug, Default)]
pub(super) struct MemberSurvey {
    pub(super) name: String,
    pub(super) cluster: String,
    pub(super) pool: Vec<Prefix>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) prefixes: Vec<Prefix>,
    pub(super) dns_servers: Vec<IpAddr>,
    /// Empty in a cluster without an authority.
    pub(super) certificates: Vec<CertificateInfo>,
}

impl HostSurvey {
    pub(super) fn take(context: &mut Context<'_>, request: &SetupRequest) -> Result<Self, CliError> {
        let mut survey = match await_daemon(context, request)? {
            Some(status) if status.removed => {
                let removed = Self::of_member(context, *status)?.member;
                Self { removed, ..Self::of_standby(context, &[])? }
            }
            Some(status) => Self::of_member(context, *status)?,
            None => Self::of_standby(context, &request.args.pool)?,
        };
        survey.kubernetes = engines::sign_of_kubernetes();

        if !request.args.steps.no_engines && context.uses_default_socket() {
            let dns_servers = survey.member.as_ref().map(|member| member.dns_servers.as_slice());
            survey.engines = Some(InstalledEngines::survey(context, dns_servers)?);
        }
        if !request.args.steps.no_firewall {
            let with_hint =
                |error: ApiError| ApiError { next: format!("{}, or add --no-firewall", error.next), ..error };
            survey.firewalls = firewall::survey().map_err(with_hint)?;
        }
        if survey.sites.own_ports().is_empty() {
            survey.busy_web_ports = WEB_PORTS.into_iter().filter(|port| is_taken(*port)).collect();
        }
        Ok(survey)
    }

    fn of_member(context: &mut Context<'_>, status: Status) -> Result<Self, CliError> {
        let sites = SitesSurvey::read(context, &status)?;
        let certificates = context.call(call::membership::CertList)?;

        let host = status.host;
        let member = MemberSurvey {
            name: host.name,
            cluster: host.cluster,
            pool: context.call(call::AddressList)?.pool,
            addresses: host.addresses,
            prefixes: host.prefixes,
            dns_servers: context.call(call::dns::Status)?.servers,
            certificates,
        };
        Ok(Self {
            member: Some(member),
            interface: host.interface,
            listen_port: host.listen_port,
            sites,
            ..Self::default()
        })
    }

    fn of_standby(context: &mut Context<'_>, requested_pool: &[Prefix]) -> Result<Self, CliError> {
        let mut survey = Self { used_ranges: used_ranges(requested_pool)?, ..Self::default() };
        for setting in context.call(call::ConfigShow)? {
            match setting.key.as_str() {
                "overlay.interface" => survey.interface = setting.value,
                "overlay.listen_port" => survey.listen_port = setting.value.parse().unwrap_or_default(),
                "services.cidr[]" => survey.used_ranges.extend(pool::ranges_in(&setting.value)),
                _ => {}
            }
        }
        Ok(survey)
    }
}

/// Returns the status of a member, or `None` in standby.
fn await_daemon(context: &mut Context<'_>, request: &SetupRequest) -> Result<Option<Box<Status>>, CliError> {
    let started = Instant::now();
    loop {
        let has_time = started.elapsed() < START_TIMEOUT;
        let may_wait_for_members = request.invitation.is_some() && started.elapsed() < CONTACT_TIMEOUT;
        match context.call(call::Status) {
            Ok(status) if status.removed => return Ok(Some(status)),
            Ok(status) if !status.ready && has_time => {}
            Ok(status) if may_wait_for_members && may_be_removed(context, &status)? => {}
            Err(CliError::Api(error)) if error.code == Code::NotRunning.name() && has_time => context.disconnect(),
            Err(CliError::Api(error)) if error.code == Code::NotMember.name() => return Ok(None),
            other => return other.map(Some),
        }
        std::thread::sleep(POLL);
    }
}

/// Whether this host is short-lived, and has not heard from a member since it started. Only a member can tell it of its removal.
fn may_be_removed(context: &mut Context<'_>, status: &Status) -> Result<bool, CliError> {
    if status.peers.iter().any(|peer| peer.control == ControlState::Up) {
        return Ok(false);
    }
    let certificates = context.call(call::membership::CertList)?;
    Ok(certificates.iter().any(|it| it.own && !it.is_revoked() && it.labels.contains_key(EPHEMERAL_LABEL)))
}

fn used_ranges(requested_pool: &[Prefix]) -> Result<Vec<Prefix>, ApiError> {
    let candidates = [&pool::spaces(), requested_pool].concat();
    let matters = |range: &Prefix| candidates.iter().any(|candidate| candidate.overlaps(range));

    let mut used = engines::ranges();
    let mut take = |line: &str| used.extend(pool::ranges_in(line).filter(matters));
    programs::read_lines("ip -4 route show table all", &mut take)?;
    programs::read_lines("ip -4 address show", &mut take)?;
    for file in RESOLVER_FILES {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        text.lines().filter(|line| line.starts_with("nameserver")).for_each(&mut take);
    }
    Ok(used)
}

fn is_taken(port: u16) -> bool {
    let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    any.into_iter()
        .any(|address| TcpListener::bind((address, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse))
}

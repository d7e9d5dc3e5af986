//! Decides the steps from the request and the survey, without any I/O.

use overlay_control::api::{ApiError, CertificateInfo};
use overlay_control::codes::Code;
use overlay_routing::membership::{Token, distinct_name};
use overlay_wire::Prefix;

use super::engines::{DockerSurvey, EngineConnection, InstalledEngines};
use super::firewall::{self, FirewallNeeds};
use super::pool;
use super::request::SetupRequest;
use super::sites::{DelegatedDomain, WEB_PORTS};
use super::survey::{HostSurvey, MemberSurvey};
use crate::command::membership::pool_warnings;
use crate::units;

const DEFAULT_CLUSTER: &str = "overlay";
/// Stands for the host's overlay address until it has one.
const FUTURE_ADDRESS: &str = "OVERLAY_ADDRESS";
const FUTURE_PREFIX: &str = "OVERLAY_SUBNET";

#[derive(Debug, Default)]
pub(super) struct SetupPlan {
    /// The changes, in the order in which they are made.
    pub(super) steps: Vec<PlanStep>,
    pub(super) notes: Vec<String>,
    /// The work that is left to the user, which the closing advice repeats.
    pub(super) reminders: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PlanStep {
    CreateCluster {
        cluster: String,
        pool: Vec<Prefix>,
    },
    /// Gives up a membership that the cluster has ended.
    Leave {
        name: String,
    },
    Join {
        issuer: String,
    },
    Firewall {
        commands: Vec<String>,
        web_ports: Vec<u16>,
    },
    Docker,
    DockerDns,
    RestartDocker {
        stops: Option<Vec<String>>,
    },
    Podman,
    Cni,
    Sites {
        domain: DelegatedDomain,
        changes: Vec<String>,
    },
}

impl PlanStep {
    /// Its name in JSON.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::CreateCluster { .. } => "found",
            Self::Leave { .. } => "leave",
            Self::Join { .. } => "join",
            Self::Firewall { .. } => "firewall",
            Self::Docker => "docker",
            Self::DockerDns => "docker_dns",
            Self::RestartDocker { .. } => "restart_docker",
            Self::Podman => "podman",
            Self::Cni => "cni",
            Self::Sites { .. } => "sites",
        }
    }

    pub(super) fn title(&self) -> String {
        match self {
            Self::CreateCluster { cluster, pool } => {
                format!("create the cluster {cluster} with the pool {}", units::list(pool))
            }
            Self::Leave { name } => format!("give up the membership as {name}, which the cluster has removed"),
            Self::Join { issuer } => format!("join the cluster of the host at {issuer}"),
            Self::Firewall { .. } => "open the firewall".to_owned(),
            Self::Docker => "connect Docker".to_owned(),
            Self::DockerDns => "name this host's DNS server in Docker's daemon.json".to_owned(),
            Self::RestartDocker { .. } => "restart Docker".to_owned(),
            Self::Podman => "connect podman".to_owned(),
            Self::Cni => "connect containerd".to_owned(),
            Self::Sites { domain, .. } => format!("serve sites for {}", domain.name),
        }
    }

    /// The lines that the user should read before agreeing.
    pub(super) fn details(&self) -> Vec<String> {
        let line = match self {
            Self::Firewall { commands: lines, .. } | Self::Sites { changes: lines, .. } => return lines.clone(),
            Self::Join { .. } | Self::DockerDns => return Vec::new(),
            Self::CreateCluster { pool, .. } => {
                match pool.iter().filter(|range| range.is_ipv4()).map(pool::host_capacity).sum::<u32>() {
                    0 => "the pool cannot be changed later",
                    hosts => &format!("the pool has subnets for {hosts} hosts, and cannot be changed later"),
                }
            }
            Self::Leave { .. } => "the host may get other subnets, so restart its containers afterwards",
            Self::Docker => "start the plugin, which also lets the overlay's packets through Docker's firewall",
            Self::RestartDocker { stops: None } => "this stops all running containers",
            Self::RestartDocker { stops: Some(names) } if names.is_empty() => "this stops no container",
            Self::RestartDocker { stops: Some(names) } => {
                &format!("this stops {}; only containers with a restart policy come back", names.join(", "))
            }
            Self::Podman => "link the plugin, and let Quadlet's units wait for overlayd",
            Self::Cni => "link the CNI plugin, and add the network `overlay`",
        };
        vec![line.to_owned()]
    }
}

/// Makes the plan, or refuses a request that does not fit the host.
pub(super) fn make(request: &SetupRequest, survey: &HostSurvey) -> Result<SetupPlan, ApiError> {
    let mut plan = SetupPlan::default();
    if let Some(removed) = &survey.removed {
        check_rejoin(request, removed)?;
        plan.steps.push(PlanStep::Leave { name: removed.name.clone() });
    }
    match &survey.member {
        Some(member) => check_member(request, member)?,
        None => plan.become_member(request, survey)?,
    }

    if survey.member.iter().flat_map(|member| &member.certificates).any(|it| it.own && it.is_revoked()) {
        plan.notes.push("this host is revoked, so it does not join again; see `overlayctl status`".to_owned());
    }

    let mut web_ports = survey.sites.own_ports();
    let mut sites_step = None;
    if let Some(domain) = &request.domain {
        let changes = survey.sites.changes_for_domain(domain)?;
        if changes.adds_proxy {
            check_web_ports(&survey.busy_web_ports)?;
            web_ports = WEB_PORTS.to_vec();
        }
        if !changes.edits.is_empty() {
            sites_step = Some(PlanStep::Sites { domain: domain.clone(), changes: changes.summaries() });
        }
        plan.notes.extend(changes.notes);
        plan.reminders.extend(changes.reminders);
    }

    plan.open_firewall(survey, web_ports);
    match &survey.engines {
        Some(engines) => plan.connect(engines),
        None if request.args.steps.no_engines => {}
        None => plan
            .notes
            .push("the engines are left alone, because --socket names a daemon that they do not use".to_owned()),
    }
    // The proxy comes last, so that the certificate authority finds its ports open.
    plan.steps.extend(sites_step);
    Ok(plan)
}

impl SetupPlan {
    fn become_member(&mut self, request: &SetupRequest, survey: &HostSurvey) -> Result<(), ApiError> {
        if let Some(path) = survey.kubernetes {
            let next = "install the Helm chart, as docs/guide/kubernetes.md describes; to run a separate overlay beside \
                        Kubernetes, use `overlayctl init` or `join` first";
            return Err(ApiError::new(
                Code::Conflict,
                "this host is a Kubernetes node",
                format!("it has {path}"),
                next,
            ));
        }
        if let Some(invitation) = &request.invitation {
            self.steps.push(PlanStep::Join { issuer: units::list(&invitation.token.endpoints) });
            return Ok(());
        }

        let mut pool = request.args.pool.clone();
        if pool.is_empty() {
            pool.push(pool::choose(&survey.used_ranges).ok_or_else(no_free_pool)?);
        }
        let collision = survey.used_ranges.iter().find(|used| pool.iter().any(|range| range.overlaps(used)));
        if let Some(used) = collision.filter(|_| !request.args.member.force) {
            let why = format!("a route, an address, an engine or the range of services has {used}");
            let next = "leave --pool out to get a free one, or add --force; nothing was changed";
            return Err(ApiError::new(Code::Conflict, "this host already uses a part of the pool", why, next));
        }

        self.notes.extend(pool_warnings(&pool));
        self.notes.push("to join an existing cluster instead, add --join TOKEN".to_owned());
        let cluster = request.args.cluster.as_deref().unwrap_or(DEFAULT_CLUSTER).to_owned();
        self.steps.push(PlanStep::CreateCluster { cluster, pool });
        Ok(())
    }

    fn open_firewall(&mut self, survey: &HostSurvey, web_ports: Vec<u16>) {
        let addresses = match &survey.member {
            Some(member) => member.addresses.iter().map(ToString::to_string).collect(),
            None => vec![FUTURE_ADDRESS.to_owned()],
        };
        let prefixes = match &survey.member {
            Some(member) => member.prefixes.iter().map(ToString::to_string).collect(),
            None => vec![FUTURE_PREFIX.to_owned()],
        };
        let needs = FirewallNeeds {
            interface: survey.interface.clone(),
            listen_port: survey.listen_port,
            web_ports,
            addresses,
            prefixes,
        };

        let firewall_plan = firewall::plan(&survey.firewalls, &needs);
        self.notes.extend(firewall_plan.notes);
        self.reminders.extend(firewall_plan.reminders);
        if !firewall_plan.commands.is_empty() {
            self.steps.push(PlanStep::Firewall { commands: firewall_plan.commands, web_ports: needs.web_ports });
        }
    }

    fn connect(&mut self, engines: &InstalledEngines) {
        if let InstalledEngines { docker: None, podman: None, containerd: None } = engines {
            self.notes.push("no container engine was found; run `overlayctl setup` again when you have one".to_owned());
        }
        if let Some(docker) = &engines.docker {
            self.connect_docker(docker);
        }

        let others = [("podman", engines.podman, PlanStep::Podman), ("containerd", engines.containerd, PlanStep::Cni)];
        for (name, connection, step) in others {
            match connection {
                Some(EngineConnection::Missing) => self.steps.push(step),
                Some(EngineConnection::Manual(why)) => {
                    self.notes.push(format!("{name} is left alone, because {why}; see docs/guide/containers.md"));
                }
                Some(EngineConnection::Made) | None => {}
            }
        }
    }

    fn connect_docker(&mut self, docker: &DockerSurvey) {
        if !docker.has_plugin {
            self.steps.push(PlanStep::Docker);
        }
        if docker.lacks_dns {
            self.steps.push(PlanStep::DockerDns);
        }
        if docker.is_running && (docker.lacks_dns || docker.awaits_restart) {
            self.steps.push(PlanStep::RestartDocker { stops: docker.stopped_by_restart.clone() });
        }
    }
}

/// Checks that a host which was removed can join its cluster again.
fn check_rejoin(request: &SetupRequest, removed: &MemberSurvey) -> Result<(), ApiError> {
    if request.invitation.is_none() {
        let why = "it is short-lived, and has stayed silent for too long or was retired";
        return Err(ApiError::new(Code::NotMember, "the cluster has removed this host", why, "add --join TOKEN"));
    }
    check_token(request, removed)
}

fn check_token(request: &SetupRequest, member: &MemberSurvey) -> Result<(), ApiError> {
    let MemberSurvey { name, cluster, certificates, .. } = member;
    if request.invitation.as_ref().is_some_and(|invitation| !is_from_cluster(&invitation.token, certificates)) {
        let why = format!("it is {name} in the cluster {cluster}, and the token is not from that cluster");
        let next = "to move it, run `overlayctl leave` first, which cuts its containers off; nothing was changed";
        return Err(ApiError::new(Code::AlreadyMember, "this host is a member of another cluster", why, next));
    }
    Ok(())
}

fn check_member(request: &SetupRequest, member: &MemberSurvey) -> Result<(), ApiError> {
    check_token(request, member)?;
    let MemberSurvey { name, cluster, pool, certificates, .. } = member;
    // The issuer tells short-lived hosts with one name apart.
    let own = certificates.iter().find(|certificate| certificate.own);
    let is_named =
        |requested: &String| requested == name || own.is_some_and(|own| distinct_name(requested, own.id) == *name);

    let args = &request.args;
    let is_same_pool =
        args.pool.iter().all(|range| pool.contains(range)) && pool.iter().all(|range| args.pool.contains(range));
    let (flag, why) = if args.cluster.as_ref().is_some_and(|requested| requested != cluster) {
        ("--cluster", format!("it is already a member of the cluster {cluster}"))
    } else if args.member.name.as_ref().is_some_and(|requested| !is_named(requested)) {
        ("--name", format!("it is already a member with the name {name}"))
    } else if !args.pool.is_empty() && !is_same_pool {
        ("--pool", format!("its cluster has the pool {}, which cannot be changed", units::list(pool)))
    } else {
        return Ok(());
    };

    let next = format!("leave {flag} out, or run `overlayctl leave` to begin again; nothing was changed");
    Err(ApiError::new(Code::Conflict, format!("{flag} does not fit this host"), why, next))
}

/// A token from before a rotation names a retired authority, but still a known issuer.
fn is_from_cluster(token: &Token, certificates: &[CertificateInfo]) -> bool {
    let mut current = certificates.iter().filter(|certificate| !certificate.is_revoked());
    current
        .any(|certificate| certificate.ca == token.ca.to_string() || certificate.identity.0 == *token.issuer.as_bytes())
}

fn check_web_ports(busy: &[u16]) -> Result<(), ApiError> {
    let Some(port) = busy.first() else { return Ok(()) };
    let next =
        format!("stop the program that `ss -ltnp sport = :{port}` shows, or leave --domain out; nothing was changed");
    Err(ApiError::new(Code::Conflict, "this host cannot run a proxy", format!("TCP port {port} is in use"), next))
}

fn no_free_pool() -> ApiError {
    let why =
        format!("this host's networks and other programs' defaults leave no /16 in {}", units::list(&pool::spaces()));
    ApiError::new(
        Code::Conflict,
        "no free pool was found",
        why,
        "name a range that none of your hosts uses with --pool",
    )
}

#[cfg(test)]
mod tests;

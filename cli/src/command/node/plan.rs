//! Decides what `node add` does with a host, or why it refuses, before anything has changed.

use overlay_control::api::{ApiError, CertificateInfo};
use overlay_control::codes::Code;
use overlay_wire::HostId;
use overlay_wire::ShellWord;

use super::package::{PackageFormat, VERSION};
use super::target::{TargetMembership, TargetSurvey};

/// The longest name of a host, which is a DNS label.
const MAX_NAME: usize = 63;
const ADVICE_FOR_COPY: &str = "to turn a copy into a separate host, run `overlayctl leave` there, and add it again";

/// The origin of the package.
#[derive(Debug, Clone, Copy)]
pub(super) enum PackageSource {
    /// The file of `--package`.
    Given(PackageFormat),
    /// This host's files, which dpkg has installed.
    InstalledDeb,
    /// This host's files, from anywhere else.
    Installed,
}

/// This issuer's knowledge of hosts.
#[derive(Default)]
pub(super) struct ClusterHosts {
    pub(super) cluster: String,
    pub(super) has_proxy: bool,
    pub(super) certificates: Vec<CertificateInfo>,
    /// The hosts that its tokens have admitted, including forgotten ones.
    pub(super) admitted: Vec<HostId>,
    /// The other members that answer at present.
    pub(super) answering: Vec<HostId>,
}

impl ClusterHosts {
    /// The member that has this name, unless it is the surveyed host.
    fn name_owner(&self, survey: &TargetSurvey, name: &str) -> Option<&CertificateInfo> {
        self.certificates.iter().find(|known| known.name == name && !known.is_revoked() && !holds(survey, known))
    }

    fn is_alive(&self, member: &CertificateInfo) -> bool {
        member.own || self.answering.contains(&member.id)
    }
}

/// A host's relation to this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinStatus {
    Member,
    /// It is in no cluster, and has no identity or one that is still usable here.
    Outside,
    /// It is in no cluster, and its identity may have been revoked.
    OldIdentity,
    /// It takes itself for a member, but was removed.
    Removed,
}

#[derive(Debug)]
pub(super) struct NodeAddPlan {
    pub(super) name: String,
    pub(super) join_status: JoinStatus,
    /// The package to install, unless the host has this release or a newer one.
    pub(super) install: Option<PackageFormat>,
}

impl NodeAddPlan {
    pub(super) fn decide(
        survey: &TargetSurvey,
        membership: Option<&TargetMembership>,
        cluster_hosts: &ClusterHosts,
        source: PackageSource,
        requested_name: Option<&str>,
        login_host: &str,
    ) -> Result<Self, ApiError> {
        if !survey.is_supported {
            let next = "install and start overlayd there by hand, then use `overlayctl invite` and `overlayctl join`";
            return Err(refusal(Code::Unsupported, "it does not run Linux with systemd or OpenRC", next));
        }

        let join_status = join_status(survey, membership, cluster_hosts)?;
        if let Some(path) = survey.kubernetes.as_ref().filter(|_| join_status != JoinStatus::Member) {
            let next = "install the Helm chart, as docs/guide/kubernetes.md describes";
            return Err(refusal(Code::Conflict, &format!("it is a Kubernetes node, since it has {path}"), next));
        }

        let name = match membership {
            Some(member) if join_status == JoinStatus::Member => {
                check_original(survey, member, requested_name.unwrap_or(login_host))?;
                kept_name(member, requested_name)?
            }
            _ => free_name(
                survey,
                cluster_hosts,
                requested_name.or(better_name(survey, cluster_hosts, login_host).as_deref()),
            )?,
        };
        Ok(Self { name, join_status, install: package(survey, source)? })
    }

    /// The steps up to the membership, for the user to agree to.
    pub(super) fn steps(&self, survey: &TargetSurvey, cluster: &str) -> Vec<String> {
        let mut steps = Vec::new();
        if let Some(format) = self.install {
            if !survey.missing.is_empty() {
                steps.push(format!("install {} from its distribution", survey.missing.join(" and ")));
            }
            steps.push(match &survey.version {
                Some(old) => format!("upgrade overlayd from {old} to {VERSION} ({})", format.title()),
                None => format!("install overlayd {VERSION} ({})", format.title()),
            });
        }

        match self.join_status {
            JoinStatus::Member => return steps,
            JoinStatus::Outside => {}
            JoinStatus::OldIdentity => steps.push("set its old identity key aside".to_owned()),
            JoinStatus::Removed => steps.push("end its old membership, which this cluster has revoked".to_owned()),
        }
        steps.push(format!("join the cluster {cluster} as {}", self.name));
        steps
    }
}

fn join_status(
    survey: &TargetSurvey,
    membership: Option<&TargetMembership>,
    cluster_hosts: &ClusterHosts,
) -> Result<JoinStatus, ApiError> {
    let Some(member) = membership else {
        if let Some(sign) = &survey.sign_of_copy {
            return Err(refusal(Code::AlreadyMember, &format!("it shares a member's state: {sign}"), ADVICE_FOR_COPY));
        }
        if survey.has_saved_membership {
            let why = "it has the state of a member, but no daemon there reports which cluster it is in";
            let next = "start overlayd there and see `overlayctl status`; `overlayctl leave` ends that membership";
            return Err(refusal(Code::AlreadyMember, why, next));
        }
        let is_known = cluster_hosts.certificates.iter().any(|known| !known.is_revoked() && holds(survey, known));
        return Ok(if survey.identity.is_none() || is_known { JoinStatus::Outside } else { JoinStatus::OldIdentity });
    };

    // A host can take its identity along to another cluster, whose name may be the same.
    let is_signed_here = cluster_hosts.certificates.iter().any(|known| Some(&known.ca) == member.authority.as_ref());
    let elsewhere = || {
        let why = format!("it is the member {} of another cluster, named {}", member.name, member.cluster);
        refusal(Code::AlreadyMember, &why, "to move it, run `overlayctl leave` there first")
    };

    match cluster_hosts.certificates.iter().find(|known| known.id == member.id) {
        _ if !is_signed_here => Err(elsewhere()),
        Some(known) if known.own => {
            let next = "name another host; on a copy, run `overlayctl leave` first";
            Err(refusal(Code::AlreadyMember, "it is this host, or a copy of it", next))
        }
        Some(known) if known.is_revoked() => Ok(JoinStatus::Removed),
        Some(known) if known.name == member.name => Ok(JoinStatus::Member),
        None if cluster_hosts.admitted.contains(&member.id) => Ok(JoinStatus::Removed),
        _ => Err(elsewhere()),
    }
}

/// A member that has moved looks like a copy, so the user decides by typing its name.
fn check_original(survey: &TargetSurvey, member: &TargetMembership, typed_name: &str) -> Result<(), ApiError> {
    let name = &member.name;
    let Some(sign) = survey.sign_of_copy.as_ref().filter(|_| typed_name != name) else { return Ok(()) };

    let next = format!("{ADVICE_FOR_COPY}; if it is {name} itself, add --name {name}");
    Err(refusal(Code::AlreadyMember, &format!("it may be a copy of the member {name}: {sign}"), &next))
}

fn kept_name(member: &TargetMembership, requested: Option<&str>) -> Result<String, ApiError> {
    let name = &member.name;
    if requested.is_some_and(|requested| requested != name) {
        let next = format!("leave out --name, or run `overlayctl node rm {}` first", ShellWord(&name));
        return Err(refusal(Code::Conflict, &format!("it is a member already, as {name}"), &next));
    }
    Ok(name.clone())
}

/// Machines from one image have one host name, so the name in the login or a number tells them apart.
fn better_name(survey: &TargetSurvey, cluster_hosts: &ClusterHosts, login_host: &str) -> Option<String> {
    let machine = label(&survey.hostname);
    let is_taken =
        cluster_hosts.name_owner(survey, &machine).is_some_and(|name_owner| cluster_hosts.is_alive(name_owner));
    if (is_taken || machine == "localhost") && login_host.starts_with(|c: char| c.is_ascii_lowercase()) {
        return Some(label(login_host));
    }
    if !is_taken {
        return None;
    }

    let mut numbered = (2..=u16::MAX).map(|number| format!("{machine}-{number}"));
    numbered.find(|name| cluster_hosts.name_owner(survey, name).is_none())
}

fn free_name(survey: &TargetSurvey, cluster_hosts: &ClusterHosts, requested: Option<&str>) -> Result<String, ApiError> {
    let name = requested.map_or_else(|| label(&survey.hostname), str::to_owned);
    if name.is_empty() || label(&name) != name {
        let why = format!("`{name}` is not 1 to {MAX_NAME} lower-case letters, digits and inner hyphens");
        return Err(refusal(Code::Invalid, &why, "choose a name with --name"));
    }

    if let Some(name_owner) = cluster_hosts.name_owner(survey, &name) {
        let mut next = "choose another with --name".to_owned();
        if !cluster_hosts.is_alive(name_owner) {
            next += &format!(
                "; if it replaces that host, which does not answer, run `overlayctl node rm {}` first",
                ShellWord(&name)
            );
        }
        return Err(refusal(Code::Conflict, &format!("another member has the name {name}"), &next));
    }
    Ok(name)
}

fn holds(survey: &TargetSurvey, certificate: &CertificateInfo) -> bool {
    survey.identity == Some(certificate.identity.to_string())
}

/// The name that a daemon would choose on a machine with this host name.
fn label(hostname: &str) -> String {
    let first: String = hostname.chars().take_while(|c| *c != '.').take(MAX_NAME).collect();
    first.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-").trim_matches('-').to_owned()
}

fn package(survey: &TargetSurvey, source: PackageSource) -> Result<Option<PackageFormat>, ApiError> {
    if survey.version.as_deref().is_some_and(|version| version_numbers(version) >= version_numbers(VERSION)) {
        return Ok(None);
    }

    let own = std::env::consts::ARCH;
    let format = match source {
        PackageSource::Given(format) => format,
        _ if survey.architecture != own => {
            let why = format!("its architecture is {}, and this host's programs are for {own}", survey.architecture);
            let next = format!("name a package of overlayd {VERSION} for {} with --package", survey.architecture);
            return Err(refusal(Code::Unsupported, &why, &next));
        }
        PackageSource::InstalledDeb if survey.has_apt && survey.format != Some(PackageFormat::Tar) => {
            PackageFormat::Deb
        }
        PackageSource::InstalledDeb | PackageSource::Installed => PackageFormat::Tar,
    };

    if format == PackageFormat::Deb && !survey.has_apt {
        let why = "it has no apt to install a Debian package";
        return Err(refusal(Code::Unsupported, why, "name the tarball or the RPM package with --package"));
    }
    if let Some(present) = survey.format.filter(|present| *present != format) {
        let why = format!("its overlayd came from the {}, which a {} cannot upgrade", present.title(), format.title());
        let next = format!("name the {} of overlayd {VERSION} with --package", present.title());
        return Err(refusal(Code::Conflict, &why, &next));
    }
    Ok(Some(format))
}

fn version_numbers(version: &str) -> Vec<u64> {
    version.split(['.', '-', '+']).take(3).map_while(|number| number.parse().ok()).collect()
}

fn refusal(code: Code, why: &str, next: &str) -> ApiError {
    ApiError::new(code, "cannot add the host; nothing was changed", why, next)
}

#[cfg(test)]
mod tests {
    use overlay_config::PublicKey;
    use overlay_control::Timestamp;

    use super::*;

    const MEMBER_ID: HostId = HostId([2; 16]);

    /// A cluster with the live member `debian`.
    fn cluster_hosts() -> ClusterHosts {
        let certificate = CertificateInfo {
            name: "debian".to_owned(),
            id: MEMBER_ID,
            identity: PublicKey([2; 32]),
            serial: String::new(),
            grants: Vec::new(),
            labels: [].into(),
            rights: Vec::new(),
            ca: "ours".to_owned(),
            from: Timestamp::from_unix_ms(0),
            expires: Timestamp::from_unix_ms(0),
            state: "valid".to_owned(),
            own: false,
        };
        ClusterHosts { certificates: vec![certificate], answering: vec![MEMBER_ID], ..ClusterHosts::default() }
    }

    fn membership() -> TargetMembership {
        TargetMembership {
            name: "debian".into(),
            id: MEMBER_ID,
            cluster: "prod".into(),
            authority: Some("ours".into()),
        }
    }

    fn name(
        survey: &TargetSurvey,
        membership: Option<&TargetMembership>,
        login_host: &str,
    ) -> Result<String, ApiError> {
        NodeAddPlan::decide(survey, membership, &cluster_hosts(), PackageSource::Installed, None, login_host)
            .map(|plan| plan.name)
    }

    fn debian(format: Option<PackageFormat>, version: Option<&str>) -> TargetSurvey {
        TargetSurvey {
            architecture: std::env::consts::ARCH.to_owned(),
            is_supported: true,
            hostname: "debian".to_owned(),
            has_apt: true,
            format,
            version: version.map(str::to_owned),
            ..TargetSurvey::default()
        }
    }

    #[test]
    fn only_a_missing_or_older_release_is_replaced() {
        let chosen =
            |version| package(&debian(Some(PackageFormat::Deb), version), PackageSource::InstalledDeb).unwrap();
        assert_eq!([None, Some("0.3.0"), Some("odd")].map(chosen), [Some(PackageFormat::Deb); 3]);
        assert_eq!([Some(VERSION), Some("0.100.0"), Some("100.0.0-rc1")].map(chosen), [None; 3]);
    }

    #[test]
    fn two_kinds_of_package_are_never_mixed() {
        let chosen = |present, source| package(&debian(Some(present), Some("0.3.0")), source).ok().flatten();
        assert_eq!(chosen(PackageFormat::Tar, PackageSource::InstalledDeb), Some(PackageFormat::Tar));
        assert_eq!(chosen(PackageFormat::Rpm, PackageSource::Given(PackageFormat::Rpm)), Some(PackageFormat::Rpm));
        assert_eq!(chosen(PackageFormat::Rpm, PackageSource::Installed), None);
        assert_eq!(chosen(PackageFormat::Deb, PackageSource::Given(PackageFormat::Tar)), None);
    }

    #[test]
    fn name_from_the_machine_is_tidied_and_a_given_one_is_checked() {
        let survey = TargetSurvey { hostname: "Web_1.example.org".to_owned(), ..TargetSurvey::default() };
        let cluster_hosts = ClusterHosts::default();
        assert_eq!(free_name(&survey, &cluster_hosts, None).unwrap(), "web-1");
        for bad in ["", "H2", "a.b", "-a", "a b", "é", "$(id)", &"x".repeat(64)] {
            assert!(free_name(&survey, &cluster_hosts, Some(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn namesake_gets_another_name_and_only_a_silent_member_is_to_be_forgotten() {
        let survey = debian(None, None);
        assert_eq!(name(&survey, None, "h3").unwrap(), "h3");
        assert_eq!(name(&survey, None, "192").unwrap(), "debian-2");
        assert!(!name(&survey, None, "debian").unwrap_err().next.contains("node rm"));

        let silent = ClusterHosts { answering: Vec::new(), ..cluster_hosts() };
        assert!(free_name(&survey, &silent, None).unwrap_err().next.contains("node rm"));
    }

    #[test]
    fn copy_passes_for_the_member_only_under_its_name() {
        let copy = TargetSurvey { sign_of_copy: Some("other cards".to_owned()), ..debian(None, None) };
        assert!(name(&copy, Some(&membership()), "h3").unwrap_err().why.contains("a copy"));
        assert!(name(&copy, Some(&membership()), "debian").is_ok());
        assert!(name(&debian(None, None), Some(&membership()), "h3").is_ok());
    }

    #[test]
    fn kubernetes_node_is_refused_unless_it_is_a_member() {
        let node = TargetSurvey { kubernetes: Some("/var/lib/kubelet/pods".to_owned()), ..debian(None, None) };
        assert!(name(&node, None, "h3").unwrap_err().why.contains("Kubernetes"));
        assert!(name(&node, Some(&membership()), "h3").is_ok());
    }
}

//! Membership: creating a cluster, inviting, joining, certificates, the authority's key.

use std::collections::BTreeMap;

use overlay_config::PublicKey;
use overlay_wire::membership::CaId;
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, HostId, Prefix};
use serde::{Deserialize, Serialize};

use super::ApiError;
use super::answer::Done;
use super::node_membership::{NodeMembershipRequest, NodeMembershipResponse};
use super::recovery::{RecoverRequest, RecoveryKeyInfo, RecoveryReport};
use super::request_table::requests;
use super::secret::SecretText;
use crate::codes::Code;
use crate::time::Timestamp;

/// The settings of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitRequest {
    /// The cluster's name.
    pub cluster: String,
    /// This host's name; absent: the machine's.
    pub name: Option<String>,
    /// The prefixes that all subnets come from.
    pub pool: Vec<Prefix>,
    /// Underlay prefixes inside which unencrypted encapsulations are acceptable, for this host.
    pub trusted_underlay: Vec<Prefix>,
    /// The default encapsulation.
    pub encapsulation: Encapsulation,
    /// The verdict for packets that no rule matches.
    pub policy: DefaultPolicy,
    /// Whether a pool that overlaps a network of this host is taken; otherwise it is refused.
    #[serde(default)]
    pub force: bool,
}

/// The first host of a cluster that is rebuilt from the authority's backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The backup, in base64.
    pub export: SecretText,
    /// The passphrase that it was encrypted with.
    pub passphrase: SecretText,
    /// This host's name; absent: the machine's.
    pub name: Option<String>,
    /// Its subnets, at most one per family; empty: ones that the backup has reserved.
    pub subnets: Vec<Prefix>,
    /// Underlay prefixes inside which unencrypted encapsulations are acceptable, for this host.
    pub trusted_underlay: Vec<Prefix>,
    /// Whether a pool that overlaps a network of this host is taken; otherwise it is refused.
    pub force: bool,
}

/// The rights that a promoted member gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PromotionKind {
    /// The `policy` permission, and the authority's key.
    Issuer,
    /// The `policy` permission alone.
    PolicyOnly,
}

/// The terms of an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteRequest {
    /// How many hosts it admits.
    pub uses: u32,
    /// Its lifetime, in seconds.
    pub ttl_s: u64,
    /// Labels that the hosts get.
    pub labels: BTreeMap<String, String>,
    /// The subnets of the host, at most one per family; empty: the next free ones.
    pub subnets: Vec<Prefix>,
    /// The host's name; absent: what the host asks for.
    pub name: Option<String>,
    /// Whether the hosts may change the policy of the whole cluster.
    pub may_change_policy: bool,
}

requests! {
    /// Requests about membership.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum MembershipRequest, mod calls {
        /// Creates a cluster with this host as its first issuer.
        Init(request: InitRequest) => changes: true; answer: NewMembership,
        /// Creates a lost cluster again, with this host as its first issuer.
        Restore(request: RestoreRequest) => changes: true; answer: NewMembership,
        /// The same for a host that has labels.
        RestoreLabelled {
            /// The host and the backup.
            request: RestoreRequest,
            /// The host's labels.
            labels: BTreeMap<String, String>,
        } => changes: true; answer: NewMembership,
        /// Becomes a member with a token.
        Join {
            /// The token.
            token: SecretText,
            /// The name asked for; absent: the machine's.
            name: Option<String>,
            /// Underlay prefixes inside which unencrypted encapsulations are acceptable, for this host.
            trusted_underlay: Vec<Prefix>,
            /// Whether a pool that overlaps a network of this host is taken; otherwise it is refused.
            #[serde(default)]
            force: bool,
            /// Addresses of members to ask besides those of the token. Port 0 stands for the usual ones.
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            at: Vec<std::net::SocketAddr>,
            /// The HTTP proxy to use if UDP gets no answer.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            proxy: Option<SecretText>,
        } => changes: true; answer: NewMembership,
        /// Gives the membership up.
        Leave {
            /// Whether the identity stays on disk.
            keep_identity: bool,
        } => changes: true; answer: Done,
        /// Makes a token.
        Invite(request: InviteRequest) => changes: true; answer: Invitation,
        /// The tokens of this issuer.
        TokenList => changes: true; answer: Vec<TokenInfo>,
        /// Withdraws a token.
        TokenRevoke {
            /// Its id.
            id: String,
        } => changes: true; answer: Done,
        /// The certificates known here.
        CertList => changes: false; answer: Vec<CertificateInfo>,
        /// Asks an issuer for a new certificate for this host now.
        CertRenew => changes: true; answer: Done,
        /// Cuts a member off for good.
        CertRevoke {
            /// Its name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// Cuts a member off for good and gives its subnets back after a while.
        NodeForget {
            /// Its name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// The same for a member whose keys are in no stranger's hands, so that proxies keep theirs.
        NodeRetire {
            /// Its name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// Gives a member the rights that go by its name.
        NodeGrant {
            /// Its name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// Lets a member change the cluster.
        NodePromote {
            /// Its name or host id.
            member: String,
            /// The rights that it gets.
            promotion: PromotionKind,
        } => changes: true; answer: Done,
        /// Takes the rights `policy` and `issuer` from a member.
        NodeDemote {
            /// Its name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// Lets a member announce a network behind it.
        RouteGrant {
            /// The network.
            prefix: Prefix,
            /// The member's name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// Ends such a grant.
        RouteRevoke {
            /// The network.
            prefix: Prefix,
            /// The member's name or host id.
            member: String,
        } => changes: true; answer: Done,
        /// The authority's key and half of this issuer's free subnets, encrypted.
        CaExport {
            /// The passphrase to encrypt it with.
            passphrase: SecretText,
        } => changes: true; answer: AuthorityExport,
        /// Makes this member an issuer.
        CaImport {
            /// The result of `CaExport`, in base64.
            export: SecretText,
            /// The passphrase that it was encrypted with.
            passphrase: SecretText,
        } => changes: true; answer: Done,
        /// Replaces the authority's key, with the old one still trusted; or retires the old one.
        CaRotate {
            /// Whether the old key is retired now.
            finish: bool,
            /// Whether that cuts off hosts that have no certificate of the new one; otherwise it is refused while there are any.
            #[serde(default)]
            force: bool,
        } => changes: true; answer: Done,
        /// The pinned recovery key.
        RecoveryKeyShow => changes: false; answer: RecoveryKeyInfo,
        /// Pins a recovery key on this host, in place of any other.
        RecoveryKeyPin {
            /// Its fingerprint.
            key: CaId,
        } => changes: true; answer: Done,
        /// Pins a new recovery key on this issuer, which then announces it.
        RecoveryKeyAnnounce {
            /// The new key's first statement: an encoded record.
            statement: Vec<u8>,
            /// The statement by which the pinned key names it. Without one, hosts that have pinned a key keep theirs.
            replacement: Option<Vec<u8>>,
        } => changes: true; answer: Done,
        /// Replaces the authority, and makes this host its issuer.
        CaRecover(request: RecoverRequest) => changes: true; answer: RecoveryReport,
        /// A request about the membership of a Kubernetes cluster.
        Custody(request: NodeMembershipRequest) => changes: true; answer: NodeMembershipResponse,
    }
}

impl MembershipRequest {
    /// Whether the answer may take longer than others: other hosts are asked or waited for, or a passphrase is stretched.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        !matches!(self, Self::CertList | Self::RecoveryKeyShow)
    }
}

/// This host's new membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMembership {
    /// The cluster's name.
    pub cluster: String,
    /// The host's name.
    pub name: String,
    /// Its host id.
    pub id: HostId,
    /// Its public identity.
    pub identity: PublicKey,
    /// Its subnets.
    pub prefixes: Vec<Prefix>,
    /// The expiry time of its certificate.
    pub expires: Timestamp,
}

/// A new token. Its text is shown once and never stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The token for `join`.
    pub token: SecretText,
    /// The id that `token list` shows.
    pub id: String,
    /// Its expiry time.
    pub expires: Timestamp,
    /// How many hosts it admits.
    pub uses: u32,
    /// Notes for the user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// One token of an issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Its id.
    pub id: String,
    /// How many hosts it still admits.
    pub uses_left: u32,
    /// Its expiry time.
    pub expires: Timestamp,
    /// `open`, `used`, `expired` or `revoked`.
    pub state: String,
    /// Labels that the hosts get.
    pub labels: BTreeMap<String, String>,
    /// The name it is bound to.
    pub name: Option<String>,
    /// The host ids of those it admitted.
    pub redeemed_by: Vec<HostId>,
}

/// One certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateInfo {
    /// The member's name.
    pub name: String,
    /// Its host id.
    pub id: HostId,
    /// Its public identity.
    pub identity: PublicKey,
    /// The certificate's number, as ISSUER-COUNTER.
    pub serial: String,
    /// The member's grants.
    pub grants: Vec<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Rights: `issuer`, `policy`.
    pub rights: Vec<String>,
    /// The id of the authority that signed it.
    pub ca: String,
    /// The start of its validity.
    pub from: Timestamp,
    /// Its expiry time.
    pub expires: Timestamp,
    /// `valid`, `expired`, `early` or `revoked`, the last also where the key that signed it was retired.
    pub state: String,
    /// Whether it is this host's own.
    pub own: bool,
}

/// The state of a member's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateValidity {
    /// It is active.
    Valid,
    /// Its time is over.
    Expired,
    /// Its time has not begun.
    Early,
    /// It is revoked, or the key that signed it is retired.
    Revoked,
}

impl CertificateValidity {
    const ALL: [Self; 4] = [Self::Valid, Self::Expired, Self::Early, Self::Revoked];

    /// Its name in [`CertificateInfo::state`].
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Expired => "expired",
            Self::Early => "early",
            Self::Revoked => "revoked",
        }
    }
}

impl CertificateInfo {
    /// Its state, unless only a newer daemon knows that state.
    #[must_use]
    pub fn validity(&self) -> Option<CertificateValidity> {
        CertificateValidity::ALL.into_iter().find(|validity| validity.name() == self.state)
    }

    /// Whether it is revoked, or the key that signed it is retired.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.validity() == Some(CertificateValidity::Revoked)
    }

    /// Finds a certificate by name or host id. A name refers to its current owner, and to a revoked host only if no
    /// other host has taken it.
    ///
    /// # Errors
    /// When several hosts have the name.
    pub fn find<'a>(known: &'a [Self], member: &str) -> Result<Option<&'a Self>, ApiError> {
        if let Some(found) = known.iter().find(|known| known.id.to_string() == member) {
            return Ok(Some(found));
        }
        let named: Vec<&Self> = known.iter().filter(|known| known.name == member).collect();
        let live: Vec<&Self> = named.iter().copied().filter(|known| !known.is_revoked()).collect();
        let meant = if live.is_empty() { named } else { live };
        if meant.len() > 1 {
            let ids: Vec<String> = meant.iter().map(|known| known.id.to_string()).collect();
            return Err(ApiError::new(
                Code::Invalid,
                format!("{member} is the name of {} hosts", ids.len()),
                format!("their host ids are {}", ids.join(", ")),
                "name the host by its id; `overlayctl cert show ID` tells them apart",
            ));
        }
        Ok(meant.first().copied())
    }
}

/// The exported key of the authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityExport {
    /// The key and a part of the issuer's free subnets, encrypted, in base64.
    pub file: SecretText,
    /// How many hosts this issuer can still admit.
    pub room: u64,
}

/// The answers about membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MembershipResponse {
    /// This host is a member; packets flow soon.
    Joined(NewMembership),
    /// A token.
    Invitation(Invitation),
    /// Tokens.
    Tokens(Vec<TokenInfo>),
    /// Certificates.
    Certificates(Vec<CertificateInfo>),
    /// The authority's key.
    Export(AuthorityExport),
    /// The recovery key.
    RecoveryKey(RecoveryKeyInfo),
    /// The effect of a recovery.
    Recovery(RecoveryReport),
    /// An answer about the membership of a Kubernetes cluster.
    Custody(NodeMembershipResponse),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(name: &str, number: u8, state: &str) -> CertificateInfo {
        CertificateInfo {
            name: name.to_owned(),
            id: HostId([number; 16]),
            identity: PublicKey([number; 32]),
            serial: format!("0-{number}"),
            grants: Vec::new(),
            labels: BTreeMap::new(),
            rights: Vec::new(),
            ca: String::new(),
            from: Timestamp::from_unix_ms(0),
            expires: Timestamp::from_unix_ms(0),
            state: state.to_owned(),
            own: false,
        }
    }

    #[test]
    fn name_of_a_revoked_host_means_the_one_that_took_it() {
        let known =
            [certificate("web3", 1, "revoked"), certificate("web3", 2, "valid"), certificate("web4", 3, "revoked")];
        let found = |member: &str| {
            CertificateInfo::find(&known, member).expect("one host at most").map(|certificate| certificate.id)
        };
        assert_eq!(found("web3"), Some(HostId([2; 16])));
        assert_eq!(found(&HostId([1; 16]).to_string()), Some(HostId([1; 16])));
        assert_eq!(found("web4"), Some(HostId([3; 16])), "nobody else has the name");
        assert_eq!(found("web5"), None);
    }

    #[test]
    fn name_of_two_hosts_is_refused_with_their_ids() {
        for state in ["valid", "revoked"] {
            let known = [certificate("web3", 1, state), certificate("web3", 2, state)];
            let error = CertificateInfo::find(&known, "web3").expect_err("two hosts");
            assert!(known.iter().all(|certificate| error.why.contains(&certificate.id.to_string())), "{error}");
        }
    }
}

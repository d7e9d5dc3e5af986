//! Requests about the recovery key. The client has signed with it, and this host checks and spreads what was signed.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use getrandom::SysRng;
use overlay_control::api::{
    MembershipResponse, RecoverRequest, RecoveredAuthority, RecoveryHost, RecoveryKeyInfo, RecoveryReport, Response,
};
use overlay_control::{ApiError, Code, Timestamp, first_names};
use overlay_director::revocation::RevocationReason;
use overlay_routing::gossip::PastMember;
use overlay_routing::membership::{CaKey, Issuer, RecoveryKey, RecoveryPlan};
use overlay_wire::HostId;
use overlay_wire::codec::Reader;
use overlay_wire::gossip::{Grant, Record};
use overlay_wire::membership::{CaId, MemberRights};
use rand_core::UnwrapErr;
use zeroize::Zeroizing;

use super::{MembershipRequests, POLL};
use crate::changes::director_handle::{DirectorRequest, MembershipChange, RecoveryChange};
use crate::driver::static_members;
use crate::membership::{IssuerRequest, RecoveryOrder, RightsWork};
use crate::requests::done;
use crate::requests::traffic::queries::MemberQuery;

/// How long a recovery waits for the kept members before it names those that are missing.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The members that are asked before a rotation. All hear the same statements, so a few are enough.
const ROTATION_WITNESSES: usize = 8;

impl MembershipRequests {
    pub(super) fn recovery_key(&self) -> Result<Response, ApiError> {
        self.check_recoverable()?;
        let view = self.member_state.authority.load();
        let statement = view.recovery_statement.as_ref().map(|record| {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            bytes
        });
        let cluster = self.settings.config.load().overlay.cluster.clone();
        let info = RecoveryKeyInfo { cluster, key: view.recovery_key, statement };
        Ok(Response::Membership(MembershipResponse::RecoveryKey(info)))
    }

    pub(super) async fn pin_recovery_key(&self, key: CaId) -> Result<Response, ApiError> {
        self.need_certificate()?;
        let change = RecoveryChange { pin: Some(key), ..RecoveryChange::default() };
        self.member_state.change_recovery(&self.director, change).await?;
        Ok(done(true, vec![format!("this host has pinned the recovery key {key}")]))
    }

    pub(super) async fn announce_recovery_key(
        &self,
        statement: &[u8],
        replacement: Option<&[u8]>,
    ) -> Result<Response, ApiError> {
        self.check_recoverable()?;
        self.member_state.change_rights(RightsWork::Check).await?;
        let statement = decode(statement)?;
        let key = CaId(statement.key.owner.0);
        let replacement = replacement.map(decode).transpose()?;

        let pin = replacement.is_none().then_some(key);
        let records = replacement.into_iter().chain([statement]).collect();
        self.member_state.change_recovery(&self.director, RecoveryChange { pin, records, recovered: None }).await?;
        let view = self.member_state.authority.load();
        if view.recovery_key != Some(key) || view.recovery_statement.is_none() {
            return Err(not_signed());
        }

        Ok(done(true, Vec::new()))
    }

    pub(super) async fn recover(&self, request: RecoverRequest) -> Result<Response, ApiError> {
        self.check_recoverable()?;
        let (mut plan, pardoned) = self.plan_recovery(&request).await?;
        let history_began = self.members_since(0).await?.err().flatten().unwrap_or(0);
        plan.hold_back_removed(&self.members_since(history_began).await?.unwrap_or_default());

        let mut hosts: Vec<RecoveryHost> = plan.members().map(|member| describe(member, &plan)).collect();
        hosts.extend(plan.left_out.iter().map(|member| describe(member, &plan)));
        hosts.sort_by_key(|host| (!host.kept, host.name.clone()));

        let mut notes = Vec::new();
        let mut revoked = self.revoked_after(&plan, &pardoned);
        for member in static_members(&self.settings.config.load()) {
            let (name, id) = (&member.name, member.host_id());
            if revoked.contains(&id) {
                notes.push(format!(
                    "the configured member {name} stays revoked; if the thief revoked it, add `--keep {id}`"
                ));
            }
        }
        if revoked.len() > Issuer::MAX_RECOVERED_REVOCATIONS {
            let dropped = revoked.len() - Issuer::MAX_RECOVERED_REVOCATIONS;
            notes.push(format!("{dropped} earlier revocations do not fit; those hosts would still need a new token"));
            revoked.truncate(Issuer::MAX_RECOVERED_REVOCATIONS);
        }

        let signed = request.authority.map(|signed| self.verify_recovery(&signed)).transpose()?;
        let (authority, statement) = signed.unzip();
        let key = statement.as_ref().map(|statement| CaId(statement.key.owner.0));
        let authority = authority.unwrap_or_else(|| CaKey::generate(&mut UnwrapErr(SysRng)));
        let order = RecoveryOrder { authority, statement, plan, history_began, revoked };
        self.ask_issuer(IssuerRequest::Recover(Box::new(order))).await?;

        if let Some(key) = key {
            let silent = self.await_members(&hosts).await;
            if !silent.is_empty() {
                notes.push(format!(
                    "no answer yet from {}; each follows once this host reaches it, if its `status` shows the recovery key {key}",
                    first_names(silent)
                ));
            }
        }

        Ok(Response::Membership(MembershipResponse::Recovery(RecoveryReport { hosts, notes })))
    }

    /// Refuses a rotation that members would ignore, because a thief has used up the successors of the key.
    pub(super) async fn check_members_would_follow(&self) -> Result<(), ApiError> {
        let Some(key) = self.member_state.certificate().map(|own| own.certificate.ca) else { return Ok(()) };
        let view = self.gossip_view.view.load_full();
        let asked = view.members.iter().filter(|member| member.state.is_reachable()).take(ROTATION_WITNESSES);
        let answers = asked.map(|member| self.member_queries.ask::<Vec<CaId>>(member, &MemberQuery::ExhaustedKeys));

        let own = self.member_state.authority.load().exhausted_keys.clone();
        if !join_all(answers).await.into_iter().flatten().chain([own]).any(|keys| keys.contains(&key)) {
            return Ok(());
        }
        Err(ApiError::new(
            Code::Conflict,
            "the key was not rotated",
            "the members would not trust a new key, because copies of this one have begun too many rotations",
            "if it may be stolen, run `overlayctl ca recover`; without a recovery key, rebuild the cluster",
        ))
    }

    fn check_recoverable(&self) -> Result<(), ApiError> {
        self.need_certificate()?;
        // A thief can label any host as a node, so a pinned key overrules the label.
        if !self.is_node() || self.member_state.authority.load().recovery_key.is_some() {
            return Ok(());
        }
        Err(ApiError::new(
            Code::Conflict,
            "a Kubernetes cluster has no recovery key",
            "its authority is kept in the Secret overlay-authority, and Kubernetes decides which nodes are members",
            "replace the key with `overlayctl ca rotate`; if this host is not in Kubernetes, run `overlayctl ca pin` first",
        ))
    }

    /// The hosts that have been members since a Unix time. If the history begins later, the inner error has its beginning.
    async fn members_since(&self, since: u64) -> Result<Result<Vec<PastMember>, Option<u64>>, ApiError> {
        self.director.call(|reply| DirectorRequest::Membership(MembershipChange::MembersSince(since, reply))).await
    }

    /// Returns the plan, and the revoked hosts outside the history that `--keep` names, such as configured members.
    async fn plan_recovery(&self, request: &RecoverRequest) -> Result<(RecoveryPlan, Vec<HostId>), ApiError> {
        let what = "the authority was not recovered";
        let since = request.since.unix_ms() / 1000;
        let members = self.members_since(since).await?;
        let members = members.map_err(|began| match began.map(timestamp).map(Timestamp::to_short_string) {
            Some(began) => ApiError::new(
                Code::Conflict,
                what,
                format!("this host knows the members only since {began}, when it pinned a recovery key"),
                format!("use `--since {began}` if the key was safe until then, or run this on an older member"),
            ),
            None => ApiError::new(
                Code::Conflict,
                what,
                "this host has pinned no recovery key",
                "run this on a member whose `status` shows one",
            ),
        })?;

        let (mut keep, mut pardoned) = (Vec::new(), Vec::new());
        let is_pardonable = |id: &HostId| {
            self.member_state.revoked.load().contains(id) && members.iter().all(|member| member.host != *id)
        };
        for word in &request.keep {
            match word.parse().ok().filter(is_pardonable) {
                Some(id) => pardoned.push(id),
                None => keep.push(word.clone()),
            }
        }

        let plan = RecoveryPlan::new(self.host_info.id, members, &keep, &request.without).map_err(|error| {
            let next = "`--dry-run` without --keep and --without lists the hosts; name one by its id";
            ApiError::new(Code::Invalid, what, error.to_string(), next)
        })?;
        Ok((plan, pardoned))
    }

    /// The new authority's revocations: the hosts that are left out, and then all earlier ones but those of kept hosts.
    fn revoked_after(&self, plan: &RecoveryPlan, pardoned: &[HostId]) -> Vec<HostId> {
        // The mark makes proxies replace their keys, even if the thief has declared the host retired.
        let left_out =
            plan.left_out.iter().flat_map(|member| [member.host, RevocationReason::Compromised.mark(member.host)]);
        let mut revoked: Vec<HostId> = left_out.collect();

        let mut earlier: BTreeSet<HostId> = (**self.member_state.revoked.load()).clone();
        for host in plan.members().chain(&plan.left_out).map(|member| member.host).chain(pardoned.iter().copied()) {
            for id in [host, RevocationReason::Compromised.mark(host), RevocationReason::Retired.mark(host)] {
                earlier.remove(&id);
            }
        }
        revoked.extend(earlier);
        revoked
    }

    /// Checks that gossip will follow a recovery, before this host's ledger is replaced.
    fn verify_recovery(&self, signed: &RecoveredAuthority) -> Result<(CaKey, Record), ApiError> {
        let seed = Zeroizing::new(STANDARD.decode(signed.key.reveal()).map_err(|_| not_signed())?);
        let authority = CaKey::from_bytes(seed[..].try_into().map_err(|_| not_signed())?);
        let statement = decode(&signed.statement)?;

        let view = self.member_state.authority.load();
        let named =
            view.recovery_key.and_then(|key| RecoveryKey::recovered_by(&statement, &self.settings.cluster(), key));
        let is_later = view.recovery_statement.as_ref().is_none_or(|last| last.version < statement.version);
        if named == Some(authority.public()) && is_later { Ok((authority, statement)) } else { Err(not_signed()) }
    }

    /// Waits for the kept hosts that can follow, and returns the names of those that have not answered.
    async fn await_members<'a>(&self, hosts: &'a [RecoveryHost]) -> Vec<&'a String> {
        let deadline = tokio::time::Instant::now() + MEMBERS_TIMEOUT;
        loop {
            let Ok(members) =
                self.director.call(|reply| DirectorRequest::Membership(MembershipChange::Members(reply))).await
            else {
                return Vec::new();
            };
            let answering: BTreeSet<HostId> =
                members.iter().filter(|member| member.state.is_reachable()).map(|member| member.host).collect();
            let expected = hosts.iter().filter(|host| host.kept && host.id != self.host_info.id);
            let silent: Vec<&String> =
                expected.filter(|host| !answering.contains(&host.id)).map(|host| &host.name).collect();
            if silent.is_empty() || tokio::time::Instant::now() >= deadline {
                return silent;
            }
            tokio::time::sleep(4 * POLL).await;
        }
    }
}

fn describe(member: &PastMember, plan: &RecoveryPlan) -> RecoveryHost {
    let certificate = &member.certificate.certificate;
    RecoveryHost {
        name: certificate.name.clone(),
        id: member.host,
        subnets: certificate.grants.iter().map(Grant::prefix).collect(),
        kept: plan.members().any(|kept| kept.host == member.host),
        was_issuer: certificate.rights.contains(MemberRights::ISSUER),
        admitted: member.admitted_at.map(timestamp),
        cut_off: member.cut_off_at.map(timestamp),
        too_old: false,
    }
}

fn timestamp(unix: u64) -> Timestamp {
    Timestamp::from_unix_ms(unix.saturating_mul(1000))
}

fn decode(bytes: &[u8]) -> Result<Record, ApiError> {
    Record::decode(&mut Reader::new(bytes)).map_err(|_| not_signed())
}

fn not_signed() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "the recovery key's statement is not accepted",
        "it is not a new statement of the key that this host has pinned, which may have changed in the meantime",
        "compare the fingerprint in `overlayctl status`, and try again",
    )
}

//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod access {
    pub use crate::access::AccessVerdict as Access;
}

pub(crate) mod backend_url {
    pub use crate::backend_url::{ForbiddenAddress as Forbidden, UrlHost as Host};
}

pub(crate) mod balance {
    pub use crate::balance::{
        AttemptOutcome as Outcome, InstanceHealth as Health, RetryBudget as Budget, WeightedInstance as Candidate,
    };
}

pub(crate) mod cache {
    pub use crate::cache::{
        CacheAudience as Audience, CacheFreshness as Freshness, CachedResponse as Stored, ResponseCache as Cache,
    };
}

pub(crate) mod claims {
    pub use crate::claims::HostClaims as Claims;
}

pub(crate) mod compose {
    pub use crate::compose::{
        BaseDefinition as Base, ClaimedPart as Part, ClosedReason as Closure, ComposedSite as Composed,
        RuleProvenance as Origin, SettingSets as Sets, SiteRecipe as Recipe,
    };
}

pub(crate) mod cors {
    pub use crate::cors::CorsPolicy as Cors;
}

pub(crate) mod forwarded {
    pub use crate::forwarded::{
        ForwardedClient as Origin, remove_spoofable as remove_claims,
        remove_spoofable_except_forwarded as remove_claims_except_forwarded,
    };
}

pub(crate) mod gateway {
    pub use crate::gateway::{
        AuthSubrequest as Subrequest, AuthTextPart as Piece, BackendTrust as Trust, IngressLogin as Login,
        ListenerMode as Mode, PlannedListener as Listener, RouteBackend as Backend, RuleEntry as Entry,
        ServiceTls as BackendTls, TlsCredential as Credential,
    };
}

pub(crate) mod guards {
    pub use crate::guards::equivalent_rule as twin;
}

pub(crate) mod ingress {
    pub use crate::ingress::PathMatching as Matching;
}

pub(crate) mod jwt {
    pub use crate::jwt::{
        JwtKey as Key, JwtKeySet as Keys, JwtPolicy as Jwt, JwtRejection as Rejection, UnverifiedToken as Token,
    };
}

pub(crate) mod kubernetes {
    pub use crate::kubernetes::{
        GatewayPlan as Plan, InstanceSource as Source, ObjectKey as Key, PlannedPool as Pool, PlannedPools as Pools,
    };
}

pub(crate) mod kubernetes_fields {
    pub use crate::kubernetes::fields::UncheckedField as Unchecked;
}

pub(crate) mod kubernetes_ingress {
    pub use crate::kubernetes::ingress::{
        ClusterLookup as Cluster, IngressFidelity as Fidelity, IngressRefusal as Refusal,
        IngressTranslation as Translation, IngressVerdict as Verdict, IngressWarning as Warning,
    };
}

pub(crate) mod kubernetes_service {
    pub use crate::kubernetes::service::TransportProtocol as Transport;
}

pub(crate) mod limit {
    pub use crate::limit::{LimitBy as By, RateLimiter as Limiter};
}

pub(crate) mod location {
    pub use crate::location::LocationRewrite as Relocation;
}

pub(crate) mod matching {
    pub use crate::matching::RuleIndex as Index;
}

pub(crate) mod names {
    pub use crate::names::HostNameMap as Names;
}

pub(crate) mod nginx {
    pub use crate::nginx::{HeaderOperation as Operation, NginxExtras as Extras, SourceObjects as Origin};
}

pub(crate) mod normalise {
    pub use crate::normalise::{CheckedRequest as Checked, PathForm as Paths};
}

pub(crate) mod password {
    pub use crate::password::{HtpasswdError as FileError, HtpasswdUser as User};
}

pub(crate) mod pem {
    pub use crate::pem::RequiredContents as Wanted;
}

pub(crate) mod proxy {
    pub use crate::proxy::{AcmeChallenge as Challenge, AcmeSettings as Acme, ResolverAddress as Resolver};
}

pub(crate) mod proxy_protocol {
    pub use crate::proxy_protocol::ProxyHeader as Header;
}

pub(crate) mod rewrite {
    pub use crate::rewrite::{MatchedPath as Matched, UrlRewrite as Rewrite};
}

pub(crate) mod root {
    pub use crate::{ValidationError as Invalid, placeholder as stand_in};
}

pub(crate) mod rule {
    pub use crate::rule::{
        FaultInjection as Fault, HtpasswdUser as User, LintPolicy as LikelyMistakes, RequestMirror as Mirror,
        RetryPolicy as Retry, RuleLimits as Limits, RuleViolation as Violation, UpstreamProtocol as Protocol,
    };
}

pub(crate) mod site {
    pub use crate::site::{
        AvailableSources as Supply, CertificateSource as Source, KeyTable as Table, PlainHttp as Plain,
        SiteSettings as Settings,
    };
}

pub(crate) mod values {
    pub use crate::values::{
        AnchoredRegex as Pattern, CertificateList as Certificates, RuleTarget as Target, ValidationError as Invalid,
        WeightedTargets as Targets,
    };
}

pub(crate) mod variables {
    pub use crate::variables::NginxText as Text;
}

impl crate::claims::HostClaims {
    #[doc(hidden)]
    #[must_use]
    pub fn holders(&self) -> std::collections::BTreeMap<String, String> {
        self.owners()
    }
}

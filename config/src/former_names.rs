//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod diff {
    pub use crate::diff::ConfigChange as Change;
}

pub(crate) mod durable {
    pub use crate::durable::FileReplacement as Replacement;
}

pub(crate) mod effective {
    pub use crate::effective::EffectiveSetting as Setting;
}

pub(crate) mod endpoint {
    pub use crate::endpoint::ConfiguredEndpoint as Endpoint;
}

pub(crate) mod layer {
    pub use crate::layer::CliLayer as Layer;
}

pub(crate) mod origin {
    pub use crate::origin::{ValueOrigin as Origin, ValueOrigins as Origins};
}

pub(crate) mod problem {
    pub use crate::problem::{ConfigProblem as Problem, ConfigProblems as Problems, FileLocation as Location};
}

pub(crate) mod root {
    pub use crate::{
        ApplyMode as Applies, CliLayer as Layer, ConfigChange as Change, ConfigProblem as Problem,
        ConfigProblems as Problems, ConfiguredEndpoint as Endpoint, EffectiveSetting as Setting,
        FileLocation as Location, HostPlumbingConfig as Plumbing, HttpProxy as Proxy, LimitsConfig as Limits,
        LogConfig as Log, MemberConfig as Member, MembershipMode as Role, NodeConfig as Node, OverlayConfig as Overlay,
        PathsConfig as Paths, RelayConfig as Relay, ServicesConfig as Services, ValueOrigin as Origin,
    };
}

pub(crate) mod schema {
    pub use crate::schema::{
        ApplyMode as Applies, ConfigKey as Key, DnsConfig as Dns, HostPlumbingConfig as Plumbing,
        LimitsConfig as Limits, LogConfig as Log, MetricsConfig as Metrics, NodeConfig as Node,
        OverlayConfig as Overlay, PathsConfig as Paths, RelayConfig as Relay, ServicesConfig as Services,
    };
}

pub(crate) mod secret {
    pub use crate::secret::SecretFileError as SecretError;
}

pub(crate) mod types {
    pub use crate::types::{
        DnsConfig as Dns, HostPlumbingConfig as Plumbing, LimitsConfig as Limits, LogConfig as Log,
        MemberConfig as Member, MembershipMode as Role, MetricsConfig as Metrics, NodeConfig as Node,
        OverlayConfig as Overlay, PathsConfig as Paths, RelayConfig as Relay, ServicesConfig as Services,
    };
}

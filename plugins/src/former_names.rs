//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod attach {
    pub use crate::attach::RoutePlan as Sharing;
}

pub(crate) mod docker {
    pub use crate::docker::{DockerDriver as Driver, PluginPaths as Paths};
}

pub(crate) mod docker_dns {
    pub use crate::docker_dns::DnsSettings as Names;
}

pub(crate) mod root {
    pub use crate::PluginOutput as Answer;
}

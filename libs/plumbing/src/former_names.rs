//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod attachment {
    pub use crate::attachment::{LocalAttachment as Resident, LocalAttachments as Residents};
}

pub(crate) mod firewall_forward {
    pub use crate::firewall::forward::blocking_chains as obstacles;
}

pub(crate) mod interfaces {
    pub use crate::interfaces::conflicting_tunnels as tunnels_in_the_way;
}

pub(crate) mod ipam {
    pub use crate::ipam::IpamOwner as Holder;
}

pub(crate) mod root {
    pub use crate::{attachment as resident, network_store as ledger};
}

pub(crate) mod tables_external_ports {
    pub use crate::tables::external_ports::ExternalPort as Entrance;
}

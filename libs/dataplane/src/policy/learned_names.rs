//! What rules and gates ask about the DNS answers that a container has got.

use std::fmt;
use std::net::IpAddr;

/// Whether a flow is being opened or was allowed before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowAge {
    /// It is being opened.
    New,
    /// It was allowed before, so expired DNS answers still apply to it.
    Established,
}

/// A lookup of the domain names under which a pod has learned an address.
pub trait LearnedNames: fmt::Debug + Send + Sync {
    /// Calls `visit` with each name, in lower case and without a final dot. `pod` is any of the pod's addresses.
    fn visit(&self, pod: IpAddr, address: IpAddr, age: FlowAge, visit: &mut dyn FnMut(&str));

    /// Those of the names that the pod has asked for, the latest first. The others are their aliases.
    fn asked(&self, pod: IpAddr, address: IpAddr) -> Vec<String> {
        let _ = (pod, address);
        Vec::new()
    }
}

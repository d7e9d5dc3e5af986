//! The interface through which rules and the pod policy look up *learned names*: the DNS answers that a container has got.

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

/// The answers that have led a pod to one address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LearnedAnswers {
    /// The names that it has asked for, sorted.
    pub asked: Vec<String>,
    /// Their aliases, sorted.
    pub aliases: Vec<String>,
    /// Whether there are some, and all have expired.
    pub are_expired: bool,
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

    /// The answers that count for a flow which is being opened: those in effect, or else the expired ones.
    fn answers(&self, pod: IpAddr, address: IpAddr) -> LearnedAnswers {
        LearnedAnswers { asked: self.asked(pod, address), ..LearnedAnswers::default() }
    }
}

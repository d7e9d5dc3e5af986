//! Why an address is not free, and counts of addresses by that reason.

use std::fmt;

/// Why an address is not free.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holder {
    /// An endpoint has it.
    Endpoint(String),
    /// An endpoint had it; its cooldown lasts this many more seconds.
    Cooling(String, u64),
    /// It was reserved by hand.
    Reserved,
    /// A plugin has reserved it.
    Plugin(String),
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Endpoint(name) => write!(f, "endpoint {name} has it"),
            Self::Cooling(name, seconds) => {
                write!(
                    f,
                    "endpoint {name} had it until a moment ago; it rests {seconds} s (`overlayctl ipam release` frees it at once)"
                )
            }
            Self::Plugin(owner) => write!(f, "{owner} has it"),
            Self::Reserved => f.write_str("it is reserved (`overlayctl ipam release` frees it)"),
        }
    }
}

/// How many addresses are taken, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// By endpoints.
    pub used: u64,
    /// By their cooldown.
    pub resting: u64,
    /// By hand.
    pub reserved: u64,
}

impl Counts {
    /// Counts one.
    pub fn add(&mut self, holder: &Holder) {
        match holder {
            Holder::Endpoint(_) | Holder::Plugin(_) => self.used += 1,
            Holder::Cooling(..) => self.resting += 1,
            Holder::Reserved => self.reserved += 1,
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in use, {} resting after use, {} reserved", self.used, self.resting, self.reserved)
    }
}

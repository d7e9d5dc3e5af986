//! Releases of Linux with known faults. They count only where the fault cannot be probed, because distributions repair their kernels
//! without changing these numbers.

use std::fmt;

/// The numbers of a kernel release.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct KernelRelease(u32, u32, u32);

impl KernelRelease {
    /// The release of the running kernel.
    pub fn running() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/sys/kernel/osrelease").ok()?)
    }

    /// Reads a release as `uname -r` prints it.
    pub fn parse(text: &str) -> Option<Self> {
        let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.').next()?;
        let mut parts = numbers.split('.').map(|part| part.parse().ok());
        Some(Self(parts.next()??, parts.next()??, parts.next().flatten().unwrap_or(0)))
    }

    /// Whether it corrupts batches of UDP datagrams on some network cards.
    pub fn spoils_runs(self) -> bool {
        (Self(7, 0, 0)..Self(7, 1, 5)).contains(&self)
    }

    /// Whether it drops joined UDP datagrams that end in a tunnel device.
    pub(crate) fn loses_joined_udp_in_tunnels(self) -> bool {
        (Self(6, 2, 0)..Self(6, 8, 5)).contains(&self)
    }
}

impl fmt::Display for KernelRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_known_by_release() {
        for (text, runs, tunnels) in [
            ("6.1.0-28-cloud-amd64\n", false, false),
            ("6.2.0", false, true),
            ("6.8.4-200.fc39.x86_64", false, true),
            ("6.8.5+", false, false),
            ("7.0-rc1", true, false),
            ("7.1.4-arch1-1", true, false),
            ("7.1.5", false, false),
        ] {
            let release = KernelRelease::parse(text).expect("a release");
            assert_eq!((release.spoils_runs(), release.loses_joined_udp_in_tunnels()), (runs, tunnels), "{text}");
        }
        assert_eq!(["", "linux", "7", "7.", "99999999999.1"].map(KernelRelease::parse), [None; 5]);
    }
}

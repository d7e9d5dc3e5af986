//! The position where a successor (the process that takes over from a running daemon) continues the rotation of SNAT ports.
//!
//! A backend keeps a closed connection in TIME-WAIT for a minute, and makes a new one from the same port repeat its SYN. No release
//! hands its position in the rotation over, and the table forgets some connections sooner than the backend. But the closed connections
//! that it still has show roughly where the predecessor was.

use crate::policy::pod_policy::TRANSLATOR_PORTS;

const BLOCK_PORTS: u16 = 256;
const BLOCKS: u16 = (TRANSLATOR_PORTS.end - TRANSLATOR_PORTS.start) / BLOCK_PORTS;
/// The rotation skips one in this many of the unused ports, because some shards were ahead of the others.
const SKIPPED_ONE_IN: u16 = 8;
const _: () = assert!(BLOCKS as u32 <= u128::BITS);

/// The blocks of SNAT ports in which connections have lately closed, a bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ClosedPorts(u128);

impl ClosedPorts {
    /// Notes a port. One outside the rotation is ignored.
    pub(super) fn insert(&mut self, port: u16) {
        if TRANSLATOR_PORTS.contains(&port) {
            self.0 |= 1 << ((port - TRANSLATOR_PORTS.start) / BLOCK_PORTS);
        }
    }

    /// A position early in the longest run of unused blocks, counted from the first SNAT port. `None` if no block is used, or all are.
    pub(super) fn next_port(self) -> Option<u16> {
        let is_used = |block: u16| self.0 & (1 << (block % BLOCKS)) != 0;
        let unused_after = |block: u16| (1..BLOCKS).take_while(|step| !is_used(block + step)).count() as u16;

        let last_used = (0..BLOCKS).filter(|block| is_used(*block)).max_by_key(|block| unused_after(*block))?;
        let unused = unused_after(last_used);
        (unused > 0).then(|| (last_used + 1 + unused / SKIPPED_ONE_IN) % BLOCKS * BLOCK_PORTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_port(closed: impl IntoIterator<Item = u16>) -> Option<u16> {
        let mut ports = ClosedPorts::default();
        closed.into_iter().for_each(|port| ports.insert(port));
        ports.next_port().map(|position| TRANSLATOR_PORTS.start + position)
    }

    #[test]
    fn rotation_continues_after_the_closed_ports_also_across_its_end() {
        assert!((9000..14_000).contains(&next_port(8000..9000).unwrap()));
        assert!((2000..7000).contains(&next_port((32_000..32_768).chain(1024..2000)).unwrap()));
        assert!((1024..6000).contains(&next_port(32_000..32_768).unwrap()));
    }

    #[test]
    fn late_close_of_an_old_connection_does_not_lead_into_the_recent_ones() {
        let next = next_port((8000..9000).chain([7000])).unwrap();
        assert!((9000..14_000).contains(&next), "{next}");
    }

    #[test]
    fn no_ports_all_ports_and_other_ports_say_nothing() {
        assert_eq!([next_port([]), next_port(TRANSLATOR_PORTS), next_port([0, 80, 40_000])], [None; 3]);
    }
}

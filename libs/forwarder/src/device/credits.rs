//! Limits how much a source may write to the device while its backlog grows.
//!
//! Reading a packet only to drop it costs nearly as much as forwarding it, and delays the packets of other containers.
//! So a program at the device's entry (`TUNSETFILTEREBPF`, `drivers/net/tun.c`) drops whatever exceeds the source's
//! credit, and the sender bears the cost.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::Ordering;

use super::fast;
use crate::ebpf::code::{AccessWidth, AluOperation, BpfAssembler, BpfHelper, BpfRegister, JumpCondition};
use crate::ebpf::{self, NumberArray, ProgramType};
use BpfRegister::{R0, R1, R2, R6, R7, R10};

/// The bytes that each source may write to the device, by its number in `overlay_dataplane::QueueKey`.
#[derive(Debug)]
pub struct SourceCredits {
    /// Zero is unlimited; else one more than the bytes that are left.
    left: NumberArray,
    program: OwnedFd,
}

impl SourceCredits {
    /// Loads the program.
    ///
    /// # Errors
    /// When the kernel has no eBPF, or does not permit it.
    pub fn new() -> io::Result<Self> {
        let left = NumberArray::new()?;
        let program = ebpf::load(ProgramType::SocketFilter, "overlay_credit", &program(&left))?;
        Ok(Self { left, program })
    }

    /// Puts the program at the entry of a device.
    pub(super) fn attach(&self, device: &OwnedFd) -> io::Result<()> {
        fast::set_filter(device, Some(self.program.as_fd()))
    }

    /// Limits a source to writing this many more bytes to the device.
    pub fn grant(&self, source: u8, bytes: u32) {
        self.left.get(source.into()).store(bytes + 1, Ordering::Relaxed);
    }

    /// The remaining credit; `None` without a limit.
    #[must_use]
    pub fn left(&self, source: u8) -> Option<u32> {
        self.left.get(source.into()).load(Ordering::Relaxed).checked_sub(1)
    }

    /// Ends the limit of a source.
    pub fn free(&self, source: u8) {
        self.left.get(source.into()).store(0, Ordering::Relaxed);
    }
}

/// Finds the source as `QueueKey::of` does: from the last byte of the address and the one that tells hosts apart.
fn program(left: &NumberArray) -> Vec<u64> {
    let mut code = BpfAssembler::default();
    let (ipv6, look, pass, refuse) = (code.label(), code.label(), code.label(), code.label());
    code.with_register(AluOperation::Move, R6, R1).load_packet(AccessWidth::Byte, 0).with(
        AluOperation::ShiftRight,
        R0,
        4,
    );
    code.jump(JumpCondition::Equal, R0, 6, ipv6);
    code.load_packet(AccessWidth::Byte, 12 + 2)
        .with_register(AluOperation::Move, R7, R0)
        .load_packet(AccessWidth::Byte, 12 + 3);
    code.jump(JumpCondition::Always, R0, 0, look);
    code.place(ipv6);
    code.load_packet(AccessWidth::Byte, 8 + 7)
        .with_register(AluOperation::Move, R7, R0)
        .load_packet(AccessWidth::Byte, 8 + 15);
    code.place(look);
    code.with(AluOperation::Multiply, R7, 37).with_register(AluOperation::Xor, R0, R7).with(
        AluOperation::And,
        R0,
        0xff,
    );
    code.store(AccessWidth::Word, (R10, -4), R0).load_map(R1, left.as_fd());
    code.with_register(AluOperation::Move, R2, R10).with(AluOperation::Add, R2, -4).call(BpfHelper::MapLookup);
    // The length of the packet is the first field of the context.
    code.load(AccessWidth::Word, R2, (R6, 0));
    code.jump(JumpCondition::Equal, R0, 0, pass).load(AccessWidth::Word, R1, (R0, 0)).jump(
        JumpCondition::Equal,
        R1,
        0,
        pass,
    );
    // Two processors may race here and lose one update; the next grant corrects that.
    code.with_register(AluOperation::Subtract, R1, R2).jump(JumpCondition::SignedAtMost, R1, 0, refuse);
    code.store(AccessWidth::Word, (R0, 0), R1);
    code.place(pass);
    code.with_register(AluOperation::Move, R0, R2).exit();
    code.place(refuse);
    code.with(AluOperation::Move, R0, 0).exit();
    code.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ebpf::testing::run;
    use overlay_dataplane::QueueKey;
    use overlay_wire::packet::Headers;

    /// A packet without a payload of any protocol.
    fn packet(source: std::net::IpAddr) -> Vec<u8> {
        match source {
            std::net::IpAddr::V4(v4) => {
                let mut packet = vec![0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0];
                packet.extend_from_slice(&v4.octets());
                packet.extend_from_slice(&[10, 42, 2, 5]);
                let sum = overlay_wire::checksum::checksum(&packet);
                packet[10..12].copy_from_slice(&sum.to_be_bytes());
                packet
            }
            std::net::IpAddr::V6(v6) => {
                let mut packet = vec![0x60, 0, 0, 0, 0, 0, 59, 64];
                packet.extend_from_slice(&v6.octets());
                packet.extend_from_slice(&[0xfd; 16]);
                packet
            }
        }
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn source_puts_no_more_into_the_device_than_it_was_granted() {
        let credits = SourceCredits::new().expect("eBPF is permitted");
        for (loud, other) in [("10.42.1.5", "10.42.1.6"), ("fd42:0:0:1::5", "fd42:0:0:1::6")] {
            let [loud, other] = [loud, other].map(|ip| packet(ip.parse().unwrap()));
            let passes = |packet: &[u8]| run(&credits.program, packet) as usize;
            let source = QueueKey::of(&Headers::parse(&loud).unwrap()).source();
            assert_eq!((passes(&loud), credits.left(source)), (loud.len(), None));
            credits.grant(source, 2 * loud.len() as u32 + 1);
            assert_eq!([passes(&loud), passes(&loud), passes(&loud)], [loud.len(), loud.len(), 0]);
            assert_eq!((credits.left(source), passes(&other)), (Some(1), other.len()));
            credits.free(source);
            assert_eq!(passes(&loud), loud.len());
        }
    }
}

//! The program at the device's exit, and the frame it understands.

use std::io;
use std::os::fd::OwnedFd;

use overlay_wire::packet::{IPV4_HEADER_LEN, IPV6_HEADER_LEN};

use crate::ebpf::code::{AccessWidth, AluOperation, BpfAssembler, BpfHelper, BpfRegister, JumpCondition};
use crate::ebpf::{self, ProgramType};
use BpfRegister::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10};

pub(super) const NAME: &str = "overlay_encap";
/// The length of the link header, which precedes the outer header and carries the program's parameters.
pub(super) const LINK: usize = 14;
/// The offset of the kind of outer header, a [`HeaderShape`].
const SHAPE: usize = 1;
/// The offset of the magic number that distinguishes our packets from others.
const MAGIC: usize = 6;
const MAGIC_IS: u16 = 0x4f56;
/// The offset of the outgoing interface's index.
const INTERFACE: usize = 8;

/// The program's answer: drop the packet (`TC_ACT_SHOT`).
const SHOT: i32 = 2;
/// `BPF_ADJ_ROOM_MAC`: right behind the link header.
const BEHIND_LINK: i32 = 1;
/// Flags of `BPF_FUNC_skb_adjust_room`.
const FIXED_GSO: i32 = 1;
const ENCAP_L3_IPV4: i32 = 1 << 1;
const ENCAP_L3_IPV6: i32 = 1 << 2;
const ENCAP_L4_GRE: i32 = 1 << 3;

/// A kind of outer header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct HeaderShape {
    pub(super) is_ipv6: bool,
    /// Bytes of the GRE header: none, 4, or 8 with a key.
    pub(super) gre: usize,
}

impl HeaderShape {
    const ALL: [Self; 6] = {
        let (v4, v6) = (false, true);
        [
            Self { is_ipv6: v4, gre: 0 },
            Self { is_ipv6: v4, gre: 4 },
            Self { is_ipv6: v4, gre: 8 },
            Self { is_ipv6: v6, gre: 0 },
            Self { is_ipv6: v6, gre: 4 },
            Self { is_ipv6: v6, gre: 8 },
        ]
    };

    fn len(self) -> usize {
        self.gre + if self.is_ipv6 { IPV6_HEADER_LEN } else { IPV4_HEADER_LEN }
    }

    fn number(self) -> u8 {
        u8::from(self.is_ipv6) * 3 + (self.gre / 4) as u8
    }

    /// The link header for a packet that leaves by an interface, with an IPv4 or IPv6 packet inside.
    pub(super) fn link(self, interface: u32, inner_v4: bool) -> [u8; LINK] {
        let mut link = [0; LINK];
        link[SHAPE] = self.number();
        link[MAGIC..MAGIC + 2].copy_from_slice(&MAGIC_IS.to_ne_bytes());
        link[INTERFACE..INTERFACE + 4].copy_from_slice(&interface.to_ne_bytes());
        link[12..].copy_from_slice(if inner_v4 { &[0x08, 0x00] } else { &[0x86, 0xdd] });
        link
    }
}

pub(super) fn load() -> io::Result<OwnedFd> {
    ebpf::load(ProgramType::Classifier, NAME, &program())
}

/// Strips the outer header and has the kernel add it again, so that the kernel treats the packet as encapsulated.
fn program() -> Vec<u64> {
    // On the stack: the link header, and the outer header below the end.
    let (link, outer) = (-64, -48);
    let mut code = BpfAssembler::default();
    let (go, refuse) = (code.label(), code.label());
    code.with_register(AluOperation::Move, R6, R1);
    code.with(AluOperation::Move, R2, 0).with_register(AluOperation::Move, R3, R10).with(AluOperation::Add, R3, link);
    code.with(AluOperation::Move, R4, LINK as i32).call(BpfHelper::LoadBytes);
    code.jump(JumpCondition::NotEqual, R0, 0, refuse);
    code.load(AccessWidth::Half, R0, (R10, (link + MAGIC as i32) as i16));
    code.jump(JumpCondition::NotEqual, R0, MAGIC_IS.into(), refuse);
    code.load(AccessWidth::Word, R7, (R10, (link + INTERFACE as i32) as i16));
    code.load(AccessWidth::Byte, R0, (R10, (link + SHAPE as i32) as i16));
    for shape in HeaderShape::ALL {
        let next = code.label();
        let l3 = if shape.is_ipv6 { ENCAP_L3_IPV6 } else { ENCAP_L3_IPV4 };
        let l4 = if shape.gre > 0 { ENCAP_L4_GRE } else { 0 };
        code.jump(JumpCondition::NotEqual, R0, shape.number().into(), next);
        code.with(AluOperation::Move, R8, shape.len() as i32).with(AluOperation::Move, R9, FIXED_GSO | l3 | l4);
        code.jump(JumpCondition::Always, R0, 0, go).place(next);
    }
    code.jump(JumpCondition::Always, R0, 0, refuse).place(go);
    let outer_header = |code: &mut BpfAssembler, helper| {
        code.with_register(AluOperation::Move, R1, R6).with(AluOperation::Move, R2, LINK as i32);
        code.with_register(AluOperation::Move, R3, R10).with(AluOperation::Add, R3, outer);
        code.with_register(AluOperation::Move, R4, R8).with(AluOperation::Move, R5, 0).call(helper);
        code.jump(JumpCondition::NotEqual, R0, 0, refuse);
    };
    outer_header(&mut code, BpfHelper::LoadBytes);
    code.with_register(AluOperation::Move, R1, R6);
    code.with(AluOperation::Move, R2, 0).with_register(AluOperation::Subtract, R2, R8);
    code.with(AluOperation::Move, R3, BEHIND_LINK).with(AluOperation::Move, R4, FIXED_GSO).call(BpfHelper::AdjustRoom);
    code.jump(JumpCondition::NotEqual, R0, 0, refuse);
    code.with_register(AluOperation::Move, R1, R6).with_register(AluOperation::Move, R2, R8);
    code.with(AluOperation::Move, R3, BEHIND_LINK)
        .with_register(AluOperation::Move, R4, R9)
        .call(BpfHelper::AdjustRoom);
    code.jump(JumpCondition::NotEqual, R0, 0, refuse);
    outer_header(&mut code, BpfHelper::StoreBytes);
    code.with_register(AluOperation::Move, R1, R7).with(AluOperation::Move, R2, 0).with(AluOperation::Move, R3, 0);
    code.with(AluOperation::Move, R4, 0).call(BpfHelper::RedirectToNeighbour).exit();
    code.place(refuse).with(AluOperation::Move, R0, SHOT).exit();
    code.finish()
}

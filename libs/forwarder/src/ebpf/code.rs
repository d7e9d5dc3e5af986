//! Writing eBPF programs of a few dozen instructions (RFC 9669).

use std::os::fd::{AsRawFd, BorrowedFd};

/// A register. `R0` has results, `R1` to `R5` arguments and are lost in a call, `R6` to `R9` are kept, `R10` is the end of the stack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum BpfRegister {
    R0,
    R1,
    R2,
    R3,
    R4,
    R5,
    R6,
    R7,
    R8,
    R9,
    R10,
}

/// How many bytes a load or store moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum AccessWidth {
    Byte = 0x10,
    Half = 0x08,
    Word = 0x00,
}

/// Arithmetic on 64 bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum AluOperation {
    Add = 0x00,
    Subtract = 0x10,
    Multiply = 0x20,
    And = 0x50,
    ShiftRight = 0x70,
    Xor = 0xa0,
    Move = 0xb0,
}

/// When a jump is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum JumpCondition {
    Always = 0x00,
    Equal = 0x10,
    NotEqual = 0x50,
    SignedAtMost = 0xd0,
}

/// Functions of the kernel that programs may call, by their number in `linux/bpf.h`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(i32)]
pub(crate) enum BpfHelper {
    MapLookup = 1,
    StoreBytes = 9,
    LoadBytes = 26,
    AdjustRoom = 50,
    RedirectToNeighbour = 152,
}

/// The target of a forward jump.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct JumpLabel(usize);

/// A program being written.
#[derive(Debug, Default)]
pub(crate) struct BpfAssembler {
    instructions: Vec<u64>,
    /// Where each label is, once it is placed.
    labels: Vec<Option<usize>>,
    jumps: Vec<(usize, JumpLabel)>,
}

impl BpfAssembler {
    fn push(&mut self, opcode: u8, to: BpfRegister, from: u8, offset: i16, value: i32) -> &mut Self {
        let registers = to as u8 | from << 4;
        self.instructions.push(
            u64::from(opcode)
                | u64::from(registers) << 8
                | u64::from(offset as u16) << 16
                | u64::from(value as u32) << 32,
        );
        self
    }

    /// A label to be placed later.
    pub(crate) fn label(&mut self) -> JumpLabel {
        self.labels.push(None);
        JumpLabel(self.labels.len() - 1)
    }

    /// Places a label here.
    pub(crate) fn place(&mut self, label: JumpLabel) -> &mut Self {
        self.labels[label.0] = Some(self.instructions.len());
        self
    }

    /// `to = to OPERATION value`.
    pub(crate) fn with(&mut self, operation: AluOperation, to: BpfRegister, value: i32) -> &mut Self {
        self.push(0x07 | operation as u8, to, 0, 0, value)
    }

    /// `to = to OPERATION from`.
    pub(crate) fn with_register(&mut self, operation: AluOperation, to: BpfRegister, from: BpfRegister) -> &mut Self {
        self.push(0x0f | operation as u8, to, from as u8, 0, 0)
    }

    /// Reads from memory at a register and offset.
    pub(crate) fn load(
        &mut self,
        width: AccessWidth,
        to: BpfRegister,
        (from, offset): (BpfRegister, i16),
    ) -> &mut Self {
        self.push(0x61 | width as u8, to, from as u8, offset, 0)
    }

    /// Writes to memory at a register and offset.
    pub(crate) fn store(
        &mut self,
        width: AccessWidth,
        (to, offset): (BpfRegister, i16),
        from: BpfRegister,
    ) -> &mut Self {
        self.push(0x63 | width as u8, to, from as u8, offset, 0)
    }

    /// Reads from the packet into `R0`, in host byte order; needs the context in `R6`. A packet too short ends the program with 0.
    pub(crate) fn load_packet(&mut self, width: AccessWidth, offset: i32) -> &mut Self {
        self.push(0x20 | width as u8, BpfRegister::R0, 0, 0, offset)
    }

    /// As [`Self::load_packet`], at an offset from where a register points.
    pub(crate) fn load_packet_from(&mut self, width: AccessWidth, (from, offset): (BpfRegister, i32)) -> &mut Self {
        self.push(0x40 | width as u8, BpfRegister::R0, from as u8, 0, offset)
    }

    /// The address of a map.
    pub(crate) fn load_map(&mut self, to: BpfRegister, map: BorrowedFd<'_>) -> &mut Self {
        // An immediate of 64 bits takes two instructions; from "register" 1 it is the descriptor of a map.
        self.push(0x18, to, 1, 0, map.as_raw_fd());
        self.instructions.push(0);
        self
    }

    /// Jumps if the condition holds between a register and a value.
    pub(crate) fn jump(
        &mut self,
        condition: JumpCondition,
        register: BpfRegister,
        value: i32,
        to: JumpLabel,
    ) -> &mut Self {
        self.jumps.push((self.instructions.len(), to));
        self.push(0x05 | condition as u8, register, 0, 0, value)
    }

    /// Calls a function of the kernel.
    pub(crate) fn call(&mut self, helper: BpfHelper) -> &mut Self {
        self.push(0x85, BpfRegister::R0, 0, 0, helper as i32)
    }

    /// Ends the program with what `R0` has.
    pub(crate) fn exit(&mut self) -> &mut Self {
        self.push(0x95, BpfRegister::R0, 0, 0, 0)
    }

    /// The instructions, with the jumps to their labels.
    ///
    /// # Panics
    /// When a label was not placed, or is further than a jump goes: programs here are constant.
    pub(crate) fn finish(mut self) -> Vec<u64> {
        for (at, label) in self.jumps {
            let target = self.labels[label.0].expect("a placed label");
            let offset = i16::try_from(target as i64 - at as i64 - 1).expect("a short program");
            self.instructions[at] |= u64::from(offset as u16) << 16;
        }
        self.instructions
    }
}

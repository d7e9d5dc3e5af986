//! Running a program once on given bytes (`BPF_PROG_TEST_RUN`).

use std::os::fd::{AsRawFd, OwnedFd};

use super::bpf;

const BPF_PROG_TEST_RUN: libc::c_int = 10;

/// `struct { … } test` of `union bpf_attr`, as far as it is used.
#[repr(C)]
#[derive(Default)]
struct TestRun {
    program: u32,
    result: u32,
    input_len: u32,
    output_len: u32,
    input: u64,
    output: u64,
    repeat: u32,
    duration: u32,
}

/// The result of a filter program for an IP packet.
pub(crate) fn run(program: &OwnedFd, packet: &[u8]) -> u32 {
    // The kernel wants a link header, and takes it off again for filters of sockets.
    let kind: [u8; 2] = if packet[0] >> 4 == 6 { [0x86, 0xdd] } else { [0x08, 0x00] };
    let frame = [&[0; 12][..], &kind, packet].concat();
    let mut attributes = TestRun {
        program: program.as_raw_fd() as u32,
        input_len: frame.len() as u32,
        input: frame.as_ptr() as u64,
        repeat: 1,
        ..TestRun::default()
    };
    bpf(BPF_PROG_TEST_RUN, &mut attributes).expect("the program runs");
    attributes.result
}

//! The fast path behind other programs' XDP and tcx hooks, which run before any tc filter.

use overlay_netns_harness::netns;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use crate::fast_path::pair::{Protocol, receive};
use crate::fast_path::site;
use crate::fast_path::{BOTH, LIMIT, MOMENT};

/// A place for a program, in the numbers of linux/bpf.h.
#[derive(Debug)]
struct Hook {
    program_type: u64,
    attach_type: u64,
    attach_flags: u64,
    /// Where its context has the start and the end of the frame.
    data_at: u64,
    /// The results that pass a frame on and that drop it.
    next: i32,
    drop: i32,
}

/// In generic mode, which leaves the offloads of the lab's links as they are.
const XDP: Hook = Hook { program_type: 6, attach_type: 37, attach_flags: 2, data_at: 0, next: 2, drop: 1 };
const TCX: Hook = Hook { program_type: 3, attach_type: 46, attach_flags: 0, data_at: 76, next: -1, drop: 2 };

fn bpf(command: libc::c_int, attributes: &[u64]) -> std::io::Result<OwnedFd> {
    // SAFETY: the attributes and what they point to outlive the call, which returns a new descriptor.
    unsafe {
        let made = libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size_of_val(attributes));
        if made < 0 { Err(std::io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(made as libc::c_int)) }
    }
}

/// Takes a program off at once. Closing the link does not, while a process that another thread starts still has a copy of it.
fn detach(link: &OwnedFd) {
    const LINK_DETACH: libc::c_int = 34;
    let attributes = link.as_raw_fd();
    // SAFETY: the call reads one integer, which lives across it.
    let done = unsafe { libc::syscall(libc::SYS_bpf, LINK_DETACH, &raw const attributes, size_of_val(&attributes)) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
}

impl Hook {
    /// Gives `eth0` a program that drops frames of more than 1,000 bytes, until the descriptor is closed.
    fn attach(&self, namespace: &str) -> anyhow::Result<OwnedFd> {
        const PROG_LOAD: libc::c_int = 5;
        const LINK_CREATE: libc::c_int = 28;
        let result = |value: i32| 0xb7 | u64::from(value.cast_unsigned()) << 32;
        let program = [
            0x1261 | self.data_at << 16,       // r2 = data
            0x1361 | (self.data_at + 4) << 16, // r3 = data_end
            0x0207 | 1000 << 32,               // r2 += 1000
            result(self.next),
            0x0001_323d, // if r2 >= r3, skip one
            result(self.drop),
            0x95,
        ];
        let count = (program.len() as u64) << 32;
        let loaded = bpf(PROG_LOAD, &[self.program_type | count, program.as_ptr() as u64, c"MIT".as_ptr() as u64])?;
        netns::within(namespace, || {
            // SAFETY: the name ends with a zero.
            let device = u64::from(unsafe { libc::if_nametoindex(c"eth0".as_ptr()) });
            Ok(bpf(
                LINK_CREATE,
                &[loaded.as_raw_fd() as u64 | device << 32, self.attach_type | self.attach_flags << 32],
            )?)
        })
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn what_xdp_and_tcx_drop_stays_dropped_and_the_rest_is_carried() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let (datagrams, stream) = (site.carried_pair(Protocol::Udp), site.carried_pair(Protocol::Tcp));
    for hook in [XDP, TCX] {
        let link = match hook.attach(&site.namespace("h2")) {
            // tcx came with Linux 6.6.
            Err(error) if hook.attach_type == TCX.attach_type && std::env::var_os("CI").is_none() => {
                return eprintln!("SKIPPED tcx: this kernel has none: {error:#}");
            }
            link => link.unwrap(),
        };
        site.await_kernel(BOTH, &datagrams);
        site.await_kernel(BOTH, &stream);
        datagrams.client.send(&[7; 1200]).unwrap();
        site.flush();
        assert_eq!(receive(&datagrams.server, MOMENT), None, "{hook:?}");
        detach(&link);
        datagrams.client.send(&[7; 1200]).unwrap();
        assert_eq!(receive(&datagrams.server, LIMIT), Some(vec![7; 1200]), "{hook:?}");
    }
}

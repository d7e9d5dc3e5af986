//! The upgrade: the running proxy starts the installed program, and hands it the listening sockets over its standard input.
//!
//! Both accept until the successor says that it serves. If it does not, the running proxy goes on as before.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, send, sendmsg,
};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::io::AsyncReadExt as _;

use super::sockets::ListeningSockets;

const FLAG: &str = "--take-over";
/// The time that a successor gets to have its tables.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const SPACE: usize = rustix::cmsg_space!(ScmRights(5));

/// The byte by which a successor says that it serves. After any other, 0.6.0 would switch the watchdog off.
const READY: u8 = b'2';

/// A process that has taken over.
#[derive(Debug, Clone, Copy)]
pub(super) struct SuccessorProcess {
    pub(super) pid: u32,
}

/// Starts a successor, and waits until it serves.
pub(super) async fn start(program: &Path, sockets: &ListeningSockets) -> Result<SuccessorProcess> {
    let (ours, theirs) = UnixStream::pair()?;
    let descriptors: Vec<_> = sockets.all().into_iter().map(TcpListener::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut message = SendAncillaryBuffer::new(&mut space);
    message.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(&ours, &[IoSlice::new(b"1")], &mut message, SendFlags::empty())?;
    ours.set_nonblocking(true)?;
    let mut ours = tokio::net::UnixStream::from_std(ours)?;
    let mut command = Command::new(program);
    command.args(std::env::args_os().skip(1).filter(|word| word != FLAG)).arg(FLAG).stdin(OwnedFd::from(theirs));
    let mut child =
        command.env_remove("LISTEN_FDS").spawn().with_context(|| format!("cannot start {}", program.display()))?;
    drop(command);
    match tokio::time::timeout(START_TIMEOUT, ours.read_u8()).await {
        Ok(Ok(_)) => Ok(SuccessorProcess { pid: child.id() }),
        failed => {
            let _ = child.kill();
            let status = tokio::task::spawn_blocking(move || child.wait()).await??;
            Err(if failed.is_err() {
                anyhow!("its successor got no tables from overlayd")
            } else {
                anyhow!("its successor has ended ({status})")
            })
        }
    }
}

/// Whether a successor has ended with a fault. It is not reaped.
pub(super) fn has_failed(successor: SuccessorProcess) -> bool {
    let Some(pid) = Pid::from_raw(successor.pid.cast_signed()) else { return false };
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(pid), options).ok().flatten().is_some_and(|status| status.exit_status() != Some(0))
}

/// Takes the sockets from the predecessor.
pub(super) fn receive() -> Result<Vec<TcpListener>> {
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut message = RecvAncillaryBuffer::new(&mut space);
    recvmsg(io::stdin(), &mut [IoSliceMut::new(&mut [0])], &mut message, RecvFlags::CMSG_CLOEXEC)
        .context("there is no running proxy to take over from")?;
    let descriptors =
        message.drain().filter_map(|it| if let RecvAncillaryMessage::ScmRights(all) = it { Some(all) } else { None });
    Ok(descriptors.flatten().map(TcpListener::from).collect())
}

pub(super) fn report_ready() -> io::Result<()> {
    Ok(send(io::stdin(), &[READY], SendFlags::NOSIGNAL).map(drop)?)
}

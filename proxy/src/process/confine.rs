//! Does by hand what the systemd unit does: enters the proxy's namespace, becomes its user, and gives up all capabilities.
//!
//! These calls change only the calling thread, so they come before any other is started.

use std::fs::{self, DirBuilder, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::Path;

use anyhow::{Context as _, Result};
use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{self, CapabilitySet, CapabilitySets, LinkNameSpaceType};

pub(super) fn enter(namespace: &str) -> Result<()> {
    let path = Path::new("/run/netns").join(namespace);
    let file = File::open(&path).with_context(|| {
        format!("cannot open {}; run `overlayctl proxy attach` or `overlayctl mesh attach` first", path.display())
    })?;
    thread::move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .context("entering the namespace needs root")
}

/// Becomes a user who owns the state directory, and who is in the group of the daemon's socket.
pub(super) fn become_user(name: &str, state: Option<&Path>, socket: &Path) -> Result<()> {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let ids = users.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
        [user, _, uid, gid, ..] if user == name => Some((uid.parse().ok()?, gid.parse().ok()?)),
        _ => None,
    });
    let (uid, gid) = ids.with_context(|| format!("there is no user {name}; add one with `useradd --system {name}`"))?;
    let prepare = |state: &Path| {
        DirBuilder::new().recursive(true).mode(0o700).create(state).and_then(|()| chown(state, Some(uid), Some(gid)))
    };
    state.map(|state| prepare(state).with_context(|| format!("cannot prepare {}", state.display()))).transpose()?;
    // Root's group would open more than the socket.
    let groups: Vec<Gid> =
        fs::metadata(socket).iter().map(|file| file.gid()).filter(|gid| *gid != 0).map(Gid::from_raw).collect();
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    // A user namespace that was made without privileges fixes the groups (user_namespaces(7)).
    let are_groups_fixed = fs::read_to_string("/proc/self/setgroups").is_ok_and(|text| text.trim() == "deny");
    let refused = || format!("cannot switch to the user {name}; that needs CAP_SETUID and CAP_SETGID");
    if !are_groups_fixed {
        thread::set_thread_groups(&groups).with_context(refused)?;
    }
    thread::set_thread_res_gid(gid, gid, gid).with_context(refused)?;
    thread::set_thread_res_uid(uid, uid, uid).with_context(refused)
}

pub(super) fn drop_privileges() -> Result<()> {
    // Every connection takes a descriptor.
    let most = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    let none = CapabilitySet::empty();
    if !thread::capabilities(None)?.permitted.is_empty() {
        thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    }
    Ok(thread::set_no_new_privs(true)?)
}

//! Access rights on the control socket, based on the peer credentials that the kernel reports.
//!
//! Root, the daemon's user and the group `overlay-admin` may make changes; the group `overlay` may read. A proxy's user may only watch
//! its tables and report. The kernel reports only a caller's primary group, so other groups are looked up in `/etc/group` for each
//! connection. A change of groups needs no restart.

use std::fs;
use std::path::{Path, PathBuf};

use overlay_control::api::{MESH_NAME, PROXY_NAME, ProxyRequest, Request};

/// The group with write access.
const ADMIN_GROUP: &str = "overlay-admin";
/// The group with read access. It owns the socket file.
const READ_GROUP: &str = "overlay";
/// The largest group or user file read, in bytes.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A caller's access level. From `Read` on, each includes the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AccessLevel {
    None,
    Proxy,
    Mesh,
    Read,
    Change,
}

impl AccessLevel {
    /// The reason why a caller with this right may not make a request.
    pub(crate) fn refusal(self, request: &Request) -> Option<&'static str> {
        match (self, request) {
            (Self::Proxy, Request::Proxy(_))
            | (Self::Mesh, Request::MeshProxy(_) | Request::Proxy(ProxyRequest::Lookup { .. })) => None,
            (Self::Proxy | Self::Mesh, _) => Some("the proxy's user may only watch its tables and report"),
            _ if request.is_change() && self < Self::Change => {
                Some("this request makes changes, and the overlay group is read-only")
            }
            _ => None,
        }
    }
}

/// The peer credentials of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerCredentials {
    pub(crate) uid: u32,
    /// Primary group id.
    pub(crate) gid: u32,
    pub(crate) pid: Option<i32>,
}

/// Maps callers to their rights.
#[derive(Debug, Clone)]
pub(crate) struct AccessControl {
    own_uid: u32,
    passwd: PathBuf,
    group: PathBuf,
}

impl AccessControl {
    pub(crate) fn new(own_uid: u32) -> Self {
        Self { own_uid, passwd: "/etc/passwd".into(), group: "/etc/group".into() }
    }

    /// The rules with other user and group files.
    #[cfg(test)]
    pub(crate) fn with_files(own_uid: u32, passwd: PathBuf, group: PathBuf) -> Self {
        Self { own_uid, passwd, group }
    }

    pub(crate) fn right(&self, caller: PeerCredentials) -> AccessLevel {
        if caller.uid == 0 || caller.uid == self.own_uid {
            return AccessLevel::Change;
        }
        let (groups, users) = (read(&self.group), read(&self.passwd));
        let user = user_name(&users, caller.uid);
        if user == Some(PROXY_NAME) {
            AccessLevel::Proxy
        } else if user == Some(MESH_NAME) {
            AccessLevel::Mesh
        } else if is_member(&groups, ADMIN_GROUP, caller.gid, user) {
            AccessLevel::Change
        } else if is_member(&groups, READ_GROUP, caller.gid, user) {
            AccessLevel::Read
        } else {
            AccessLevel::None
        }
    }

    /// The right of a caller known only by user id. Its primary group is looked up.
    pub(crate) fn right_of_user(&self, uid: u32) -> AccessLevel {
        let users = read(&self.passwd);
        // A user who is not in the file gets a group id that matches no group.
        let gid = primary_group(&users, uid).unwrap_or(u32::MAX);
        self.right(PeerCredentials { uid, gid, pid: None })
    }

    /// The group that owns the socket file, where it exists.
    pub(crate) fn socket_gid(&self) -> Option<u32> {
        let groups = read(&self.group);
        let line = groups.lines().find(|line| line.split(':').next() == Some(READ_GROUP))?;
        line.split(':').nth(2)?.parse().ok()
    }
}

fn read(path: &Path) -> String {
    // Without the file nobody is in any group, which is the safe side.
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() <= MAX_FILE_BYTES => fs::read_to_string(path).unwrap_or_default(),
        _ => String::new(),
    }
}

/// The name of a user id in passwd(5) text.
fn user_name(passwd: &str, uid: u32) -> Option<&str> {
    passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(uid)).then_some(name)
    })
}

/// The primary group of a user id in passwd(5) text.
fn primary_group(passwd: &str, uid: u32) -> Option<u32> {
    passwd.lines().find_map(|line| {
        let mut fields = line.split(':').skip(2);
        (fields.next()?.parse() == Ok(uid)).then(|| fields.next()?.parse().ok())?
    })
}

/// Whether a user is in a group of group(5) text, by primary group id or by name.
fn is_member(groups: &str, group: &str, gid: u32, user: Option<&str>) -> bool {
    groups.lines().any(|line| {
        let mut fields = line.split(':');
        if fields.next() != Some(group) {
            return false;
        }
        let same_gid = fields.nth(1).is_some_and(|text| text.parse() == Ok(gid));
        let listed = |members: &str| members.split(',').any(|member| !member.is_empty() && Some(member) == user);
        same_gid || fields.next().is_some_and(listed)
    })
}

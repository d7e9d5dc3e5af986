//! Every error code of the product, with its exit code and meaning. The table in `docs/reference/errors.md` is generated from this file.

use std::fmt;

/// Exit codes of `overlayctl` and `overlayd`.
pub mod exit {
    /// All went well.
    pub const OK: u8 = 0;
    /// The command failed for a reason that has no code of its own.
    pub const FAILED: u8 = 1;
    /// The command line or a file was wrong.
    pub const USAGE: u8 = 2;
    /// The daemon is not reachable.
    pub const NOT_REACHABLE: u8 = 3;
    /// The thing named does not exist.
    pub const NOT_FOUND: u8 = 4;
    /// The change collides with what is there.
    pub const CONFLICT: u8 = 5;
    /// The caller may not do this.
    pub const PERMISSION: u8 = 6;
    /// The answer did not come in time.
    pub const TIMED_OUT: u8 = 7;
    /// This host is not a member of a cluster.
    pub const NOT_MEMBER: u8 = 8;
    /// `status --check`: something is not as it should be, packets flow. `kubernetes policy try`: the result is incomplete.
    pub const DEGRADED: u8 = 10;
    /// `status --check`: packets do not flow.
    pub const UNHEALTHY: u8 = 11;
    /// `policy test`: the policy forbids it. `kubernetes policy try`: the change would forbid a flow.
    pub const DENIED: u8 = 20;
    /// No host owns the destination.
    pub const NO_ROUTE: u8 = 21;
    /// The owner of the destination does not answer.
    pub const PATH_DOWN: u8 = 22;
    /// The packet is too big for the path.
    pub const TOO_BIG: u8 = 23;
    /// The source may not be used from there.
    pub const ANTI_SPOOF: u8 = 24;
}

macro_rules! codes {
    ($($variant:ident $name:literal $exit:ident $meaning:literal $advice:literal;)+) => {
        /// One kind of error.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $(#[doc = $meaning] $variant,)+
        }

        impl Code {
            /// Every code, in the order of `docs/reference/errors.md`.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The name shown in `error[NAME]`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// The exit code of a command that ends with this error.
            #[must_use]
            pub fn exit(self) -> u8 {
                match self { $(Self::$variant => exit::$exit,)+ }
            }

            /// What it means, in one sentence.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)+ }
            }

            /// What to do in general, as the manual says it; each error has its own next step.
            #[must_use]
            pub fn advice(self) -> &'static str {
                match self { $(Self::$variant => $advice,)+ }
            }
        }
    };
}

codes! {
    Usage "USAGE" USAGE "The command line is wrong."
        "`overlayctl help` and `overlayctl help COMMAND` show what is possible.";
    Config "CONFIG" USAGE "The configuration has problems; each is listed with file, line and key."
        "Correct each line listed and run `overlayd --check FILE`; nothing was changed.";
    Policy "POLICY" USAGE "A policy rule is not in the rule language."
        "The message quotes the word that does not fit; docs/guide/policy.md has the language. Nothing was changed.";
    Invalid "INVALID" USAGE "A value in a request is not acceptable."
        "The message names the value and what would be right.";
    NotRunning "NOT_RUNNING" NOT_REACHABLE "Nobody answers on the control socket."
        "`systemctl status overlayd`, or give the right socket with `--socket`.";
    VersionSkew "VERSION_SKEW" NOT_REACHABLE "The daemon and the program speak different versions of the control protocol."
        "Restart the daemon after an upgrade, or use the `overlayctl` that came with it.";
    BadFrame "BAD_FRAME" NOT_REACHABLE "What came over the control socket is not a frame of this protocol."
        "Check that `--socket` names the socket of overlayd.";
    NotFound "NOT_FOUND" NOT_FOUND "The peer, route, endpoint or flow named does not exist."
        "List what exists with the `list` verb of the same noun.";
    Conflict "CONFLICT" CONFLICT "The change collides with what the file or an earlier change set."
        "The message names both places; drop one.";
    RestartNeeded "RESTART_NEEDED" CONFLICT "The changed values take effect at a restart only, so the reload was refused whole."
        "`overlayctl config diff` shows the values; restart the daemon or take them back.";
    ReadOnly "READ_ONLY" CONFLICT "The thing is set by the file and cannot be changed from the command line."
        "Change the file and run `overlayctl config reload`.";
    Permission "PERMISSION" PERMISSION "The caller may not open the socket or may not make changes."
        "Run as root, or join the group `overlay` to look, and `overlay-admin` too to change (`groupadd --system \
         overlay-admin` makes it).";
    Timeout "TIMEOUT" TIMED_OUT "The answer did not come in time."
        "Try again; if it stays, `overlayctl doctor` and the journal say more.";
    NotReady "NOT_READY" TIMED_OUT "The host did not become ready in time."
        "`overlayctl status` names what is missing.";
    NotMember "NOT_MEMBER" NOT_MEMBER "This host is not a member of a cluster yet."
        "`overlayctl init` founds a cluster, `overlayctl join` makes the host a member of one.";
    AlreadyMember "ALREADY_MEMBER" CONFLICT "This host is a member of a cluster already."
        "`overlayctl leave` gives the membership up; a host made a member by its file leaves by its file.";
    NotIssuer "NOT_ISSUER" PERMISSION "This host does not hold the authority's key."
        "Run the command on an issuer; `overlayctl cert list` shows which hosts have the right `issuer`.";
    Token "TOKEN" USAGE "The text is not a token, or it was not copied whole."
        "Copy it again, from `OVL1-` to its end, or make a new one with `overlayctl invite`.";
    JoinRefused "JOIN_REFUSED" CONFLICT "The issuer knows the token and refuses the host; the message has its reason."
        "What the message says; `overlayctl token list` on the issuer shows the token.";
    JoinTimeout "JOIN_TIMEOUT" TIMED_OUT "No issuer named in the token answered."
        "See that overlayd runs there, that the token is not withdrawn, and that UDP to the addresses in it is not \
         filtered.";
    Passphrase "PASSPHRASE" PERMISSION "The passphrase does not open the export, or the export was changed."
        "Try again with the passphrase the export was made with.";
    Busy "BUSY" FAILED "The daemon has as many connections or tasks as it allows."
        "Close other watchers and try again.";
    Lagged "LAGGED" FAILED "The watcher read too slowly; events were lost and the stream was closed."
        "Start the stream again and read faster.";
    Unsupported "UNSUPPORTED" FAILED "This daemon or kernel cannot do what was asked."
        "The message names what is missing.";
    Namespace "NAMESPACE" FAILED "Work in a container's network namespace failed and was undone."
        "The message quotes the command that failed; nothing was left behind.";
    Io "IO" FAILED "A file could not be read or written."
        "The message names the file and what the system said.";
    Internal "INTERNAL" FAILED "The daemon met a state that should not exist."
        "Please report it with the journal of the last minutes.";
    Denied "DENIED" DENIED "The policy forbids the packet."
        "`overlayctl trace FROM TO --why-not` names the rule that decides and what would permit it.";
    NoRoute "NO_ROUTE" NO_ROUTE "No host owns the destination."
        "`overlayctl route why` says who claims it and why it does not count.";
    PathDown "PATH_DOWN" PATH_DOWN "The owner of the destination does not answer."
        "`overlayctl peer show NAME` and `overlayctl doctor --peer NAME`.";
    TooBig "TOO_BIG" TOO_BIG "The packet is too big for the path and may not be fragmented."
        "`overlayctl peer show NAME` shows the inner MTU.";
    AntiSpoof "ANTI_SPOOF" ANTI_SPOOF "The source address does not belong to where the packet comes from."
        "`overlayctl route get SOURCE` shows who owns the source.";
    Capability "CAPABILITY" PERMISSION "The daemon lacks a capability it needs."
        "Start it through systemd, or give it CAP_NET_ADMIN and CAP_NET_RAW.";
    TunMissing "TUN_MISSING" FAILED "/dev/net/tun is missing or cannot be opened."
        "`modprobe tun`; in a container, pass `/dev/net/tun` through.";
    TunInUse "TUN_IN_USE" CONFLICT "Another program uses the TUN device."
        "Stop the other program or set `overlay.interface`.";
    PortInUse "PORT_IN_USE" CONFLICT "Another program uses the UDP port."
        "Stop the other program or set `overlay.listen_port`.";
    SocketInUse "SOCKET_IN_USE" CONFLICT "Another daemon answers on the control socket."
        "Stop the other daemon or set `paths.socket`.";
    AlreadyRunning "ALREADY_RUNNING" CONFLICT "Another daemon holds the lock of this state or runtime directory."
        "Stop the other daemon, or give this one other `paths`.";
    Identity "IDENTITY" FAILED "The identity key is missing, unreadable or does not fit the configuration."
        "`overlayctl key generate --out FILE`, mode 0600, owned by the user of the daemon.";
    StateNewer "STATE_NEWER" FAILED "A state file was written by a newer release and is left untouched."
        "Start the newer release again. Never move `membership.*` or `issuer.*` away for it: the membership and the \
         authority would go with them.";
    StateDamaged "STATE_DAMAGED" FAILED "No copy of a state file is whole, and nothing else says what was in it."
        "`membership.*`: move both away and join again; on the only issuer see \
         [operations.md](operations.md#files-in-the-state-directory) first. `issuer.*`: move both away and \
         `overlayctl ca import` on a member; never put old ones back, they would give subnets again.";
    StateForeign "STATE_FOREIGN" FAILED "The state directory or a file in it does not belong to the daemon's user alone."
        "The message has the command; look first at what others may have put there.";
    HostNetwork "HOST_NETWORK" CONFLICT "The pool overlaps a network that this host is in or reaches otherwise."
        "`init`: choose another `--pool`. `join`: give the network named other addresses, or take it down, and join \
         again with the same token. Either with `--force`, where nobody there needs to reach this host.";
    KernelTunnel "KERNEL_TUNNEL" CONFLICT "A kernel tunnel device would receive the packets of an unencrypted encapsulation."
        "Remove the device named, or use wireguard.";
    Plumbing "PLUMBING" FAILED "A route, rule, link or firewall entry could not be put in place."
        "The message names the object and what the kernel said; `overlayctl doctor` checks the rest.";
    Clock "CLOCK" FAILED "The clock is so wrong that signed records cannot be judged."
        "Set the clock (`timedatectl set-ntp true`). Only a first start, or one that lost its state, depends on it, \
         and what `service add`, `set` and `rm` say.";
}

impl Code {
    /// The code of a name, where this release knows it.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_found() {
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.name()), Some(*code));
        }
        assert_eq!(Code::from_name("NO_SUCH_CODE"), None);
    }
}
